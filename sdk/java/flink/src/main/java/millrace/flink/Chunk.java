package millrace.flink;

import java.io.IOException;
import java.io.Serializable;
import java.util.ArrayList;
import java.util.List;
import org.apache.flink.api.common.typeutils.base.array.BytePrimitiveArraySerializer;
import org.apache.flink.core.memory.DataInputDeserializer;
import org.apache.flink.core.memory.DataOutputSerializer;

/**
 * Output that commits in one transaction.
 *
 * @param id unique; compared but never parsed
 * @param request an encoded TransactRequest, or empty if that is staged at the offset
 * @param described its targets that have schemas, and so can be marked as unfinished
 */
record Chunk(String id, byte[] request, long offset, List<String> described) implements Serializable {
    static final long INLINE = -1;

    static Chunk read(DataInputDeserializer in) throws IOException {
        String id = in.readUTF();
        byte[] request = BytePrimitiveArraySerializer.INSTANCE.deserialize(in);
        long offset = in.readLong();
        var described = new ArrayList<String>();
        for (int left = in.readInt(); left > 0; left--) {
            described.add(in.readUTF());
        }
        return new Chunk(id, request, offset, described);
    }

    byte[] encode() throws IOException {
        var out = new DataOutputSerializer(request.length + 128);
        out.writeUTF(id);
        BytePrimitiveArraySerializer.INSTANCE.serialize(request, out);
        out.writeLong(offset);
        out.writeInt(described.size());
        for (String name : described) {
            out.writeUTF(name);
        }
        return out.getCopyOfBuffer();
    }
}
