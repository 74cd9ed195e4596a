package millrace.flink;

import static org.apache.flink.util.Preconditions.checkState;

import java.io.IOException;
import java.util.Map;
import java.util.TreeMap;
import org.apache.flink.core.io.SimpleVersionedSerializer;
import org.apache.flink.core.memory.DataInputDeserializer;
import org.apache.flink.core.memory.DataOutputSerializer;
import org.apache.flink.runtime.execution.SuppressRestartsException;

/**
 * An enumerator's state.
 *
 * @param end of a bounded scan, at which the job's other scans may have finished; otherwise negative
 * @param dependents see {@link Scan}
 */
record ScanState(long end, Map<String, Integer> dependents) {
    /** Flink would start a new operator empty while the scan continues, and keep a removed branch's rows. */
    void checkContinuesAs(Scan scan) {
        if (!dependents.equals(scan.dependents())) {
            throw new SuppressRestartsException(new IllegalStateException("the job has read "
                    + scan.options().get(MillraceOptions.STREAMS) + " for " + dependents + ", and cannot "
                    + "continue for " + scan.dependents() + ": start a new job, or let the new part read "
                    + "the table under another name (CREATE TEMPORARY TABLE ... LIKE)"));
        }
    }

    static final class Serializer implements SimpleVersionedSerializer<ScanState> {
        @Override
        public int getVersion() {
            return 3;
        }

        @Override
        public byte[] serialize(ScanState state) throws IOException {
            var out = new DataOutputSerializer(Long.BYTES);
            out.writeLong(state.end);
            for (var dependent : state.dependents.entrySet()) {
                out.writeUTF(dependent.getKey());
                out.writeInt(dependent.getValue());
            }
            return out.getCopyOfBuffer();
        }

        @Override
        public ScanState deserialize(int format, byte[] bytes) throws IOException {
            checkState(format <= getVersion(), "the source's state has the unknown format %s", format);
            var in = new DataInputDeserializer(bytes);
            var state = new ScanState(format == 1 ? -1 : in.readLong(), new TreeMap<>());
            while (in.available() > 0) {
                state.dependents.put(in.readUTF(), in.readInt());
            }
            return state;
        }
    }
}
