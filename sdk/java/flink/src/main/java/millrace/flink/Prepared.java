package millrace.flink;

import static org.apache.flink.util.Preconditions.checkState;

import java.io.IOException;
import java.util.ArrayList;
import java.util.List;
import org.apache.flink.core.io.SimpleVersionedSerializer;
import org.apache.flink.core.memory.DataInputDeserializer;
import org.apache.flink.core.memory.DataOutputSerializer;

/**
 * One writer's output for a checkpoint.
 *
 * @param floor the writer stages all later output after this version
 */
record Prepared(List<Chunk> chunks, long floor) {
    static final class Serializer implements SimpleVersionedSerializer<Prepared> {
        @Override
        public int getVersion() {
            return 1;
        }

        @Override
        public byte[] serialize(Prepared prepared) throws IOException {
            var out = new DataOutputSerializer(128);
            out.writeLong(prepared.floor);
            for (var chunk : prepared.chunks) {
                out.write(chunk.encode());
            }
            return out.getCopyOfBuffer();
        }

        @Override
        public Prepared deserialize(int format, byte[] bytes) throws IOException {
            checkState(format == getVersion(), "the sink's committable has the unknown format %s", format);
            var in = new DataInputDeserializer(bytes);
            var prepared = new Prepared(new ArrayList<>(), in.readLong());
            while (in.available() > 0) {
                prepared.chunks.add(Chunk.read(in));
            }
            return prepared;
        }
    }
}
