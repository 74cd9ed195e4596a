package millrace.flink;

import static org.apache.flink.util.Preconditions.checkState;

import java.io.IOException;
import java.util.HashMap;
import java.util.Map;
import java.util.Set;
import java.util.TreeMap;
import java.util.TreeSet;
import millrace.v1.PullRequest;
import org.apache.flink.api.connector.source.SourceSplit;
import org.apache.flink.core.io.SimpleVersionedSerializer;
import org.apache.flink.core.memory.DataInputDeserializer;
import org.apache.flink.core.memory.DataOutputSerializer;

/** A split's state: its request with the resume token, the token's version, and its streams' ids. */
record Position(PullRequest request, long version, long watermarkMs, Map<String, Long> streams)
        implements SourceSplit {
    /** A removed stream keeps its name, so that the rows of a new stream cannot mix with its rows. */
    static final long REMOVED_ID = -1;
    /** A removed stream that the job has never read. It left no rows, so its name can be used again. */
    static final long REMOVED_UNREAD_ID = -2;

    static Set<String> withoutRemoved(Map<String, Long> streams) {
        var names = new TreeSet<>(streams.keySet());
        names.removeIf(name -> streams.get(name) < 0);
        return names;
    }

    @Override
    public String splitId() {
        return "pull " + request.getStreamsList().stream().findFirst().orElse("");
    }

    static final class Serializer implements SimpleVersionedSerializer<Position> {
        @Override
        public int getVersion() {
            return 1;
        }

        @Override
        public byte[] serialize(Position position) throws IOException {
            byte[] request = position.request.toByteArray();
            var out = new DataOutputSerializer(request.length);
            out.writeInt(request.length);
            out.write(request);
            out.writeLong(position.version);
            out.writeLong(position.watermarkMs);
            for (var stream : new TreeMap<>(position.streams).entrySet()) {
                out.writeUTF(stream.getKey());
                out.writeLong(stream.getValue());
            }
            return out.getCopyOfBuffer();
        }

        @Override
        public Position deserialize(int format, byte[] bytes) throws IOException {
            checkState(format == getVersion(), "the source's state has the unknown format %s", format);
            var in = new DataInputDeserializer(bytes);
            byte[] request = new byte[in.readInt()];
            in.readFully(request);
            long version = in.readLong();
            long watermarkMs = in.readLong();
            var streams = new HashMap<String, Long>();
            while (in.available() > 0) {
                streams.put(in.readUTF(), in.readLong());
            }
            return new Position(PullRequest.parseFrom(request), version, watermarkMs, streams);
        }
    }
}
