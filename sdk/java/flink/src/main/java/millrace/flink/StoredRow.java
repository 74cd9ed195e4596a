package millrace.flink;

import com.google.protobuf.CodedInputStream;
import com.google.protobuf.CodedOutputStream;
import java.io.IOException;
import java.util.Arrays;
import java.util.HashMap;

/** A row in the state of {@link FoldRows}. Flink's own encoding would tie savepoints to a public class. */
final class StoredRow {
    // A flag, four numbers and two lengths.
    private static final int OVERHEAD_BYTES_MAX = 1 + 4 * 10 + 2 * 5;

    private StoredRow() {}

    static byte[] encode(LogRecord row) throws IOException {
        byte[] bytes = new byte[OVERHEAD_BYTES_MAX + row.key().length + row.value().length];
        var out = CodedOutputStream.newInstance(bytes);
        out.writeInt64NoTag(row.offset());
        out.writeInt64NoTag(row.version());
        out.writeBoolNoTag(row.op() == LogRecord.Op.PUT);
        out.writeByteArrayNoTag(row.key());
        out.writeByteArrayNoTag(row.value());
        out.writeInt64NoTag(row.timeMs());
        if (row.eventTimeUs() != null) {
            out.writeInt64NoTag(row.eventTimeUs());
        }
        return Arrays.copyOf(bytes, out.getTotalBytesWritten());
    }

    /** Returns null for null, which is an absent row. */
    static LogRecord decode(String stream, byte[] bytes) throws IOException {
        if (bytes == null) {
            return null;
        }
        var in = CodedInputStream.newInstance(bytes);
        return new LogRecord(stream, in.readInt64(), in.readInt64(),
                in.readBool() ? LogRecord.Op.PUT : LogRecord.Op.APPEND, in.readByteArray(),
                in.readByteArray(), new HashMap<>(), in.readInt64(), in.isAtEnd() ? null : in.readInt64());
    }
}
