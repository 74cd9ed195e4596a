package millrace.flink;

import static org.apache.flink.util.Preconditions.checkState;

import java.io.IOException;
import java.util.Map;
import java.util.TreeMap;
import java.util.UUID;
import org.apache.flink.core.io.SimpleVersionedSerializer;
import org.apache.flink.core.memory.DataInputDeserializer;
import org.apache.flink.core.memory.DataOutputSerializer;
import org.apache.flink.runtime.execution.SuppressRestartsException;

/**
 * An enumerator's state.
 *
 * @param end of a bounded scan, at which the job's other scans may have finished; otherwise negative
 * @param queries each table's {@link Scan#query}. It has all the job's tables, because Flink keeps no state
 *     of a scan that has finished
 */
record ScanState(long end, Map<String, UUID> queries) {
    /** Of a scan that is not restored. */
    static final ScanState NEW = new ScanState(Events.Horizon.NONE.version(), Map.of());

    /** Flink would start a new operator empty while the scan continues, and keep a changed one's state. */
    void checkContinuesAs(Map<String, UUID> now) {
        now.forEach((table, query) -> {
            if (!queries.getOrDefault(table, query).equals(query)) {
                throw new SuppressRestartsException(new IllegalStateException("the job has read " + table
                        + " for another query: start a new job, or let the new part read "
                        + "the table under another name (CREATE TEMPORARY TABLE ... LIKE). If only Flink's "
                        + "release has changed, set scan.accept-changed-query"));
            }
        });
    }

    static final class Serializer implements SimpleVersionedSerializer<ScanState> {
        @Override
        public int getVersion() {
            return 6;
        }

        @Override
        public byte[] serialize(ScanState state) throws IOException {
            var out = new DataOutputSerializer(Long.BYTES);
            out.writeLong(state.end);
            for (var query : state.queries.entrySet()) {
                out.writeUTF(query.getKey());
                out.writeLong(query.getValue().getMostSignificantBits());
                out.writeLong(query.getValue().getLeastSignificantBits());
            }
            return out.getCopyOfBuffer();
        }

        @Override
        public ScanState deserialize(int format, byte[] bytes) throws IOException {
            checkState(format <= getVersion(), "the source's state has the unknown format %s", format);
            var in = new DataInputDeserializer(bytes);
            var state = new ScanState(format == 1 ? -1 : in.readLong(), new TreeMap<>());
            // What follows in formats 3 to 5 cannot be compared with these digests.
            while (format > 5 && in.available() > 0) {
                state.queries.put(in.readUTF(), new UUID(in.readLong(), in.readLong()));
            }
            return state;
        }
    }
}
