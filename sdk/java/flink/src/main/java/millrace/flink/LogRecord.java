package millrace.flink;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.util.HashMap;
import java.util.List;
import java.util.Map;
import millrace.v1.Record;
import org.apache.flink.api.common.typeinfo.TypeInfo;

/**
 * A record as it was pulled.
 *
 * @param headers the first value of each name
 * @param timeMs the commit time, or just after the source's watermark if that is later
 * @param eventTimeUs null if the record has none
 */
public record LogRecord(
        String stream, long offset, long version, Op op, byte[] key, byte[] value,
        @TypeInfo(LogRecordType.Headers.class) Map<String, byte[]> headers, long timeMs, Long eventTimeUs) {
    /** What the record does. */
    public enum Op { APPEND, PUT, DELETE }

    static LogRecord of(Record record, long version, long timeMs) {
        var op = switch (record.getOp()) {
            case OP_APPEND -> Op.APPEND;
            case OP_PUT -> Op.PUT;
            case OP_DELETE -> Op.DELETE;
            default -> throw new IllegalStateException("unknown operation " + record.getOpValue());
        };
        var headers = new HashMap<String, byte[]>();
        for (var header : record.getHeadersList()) {
            headers.putIfAbsent(header.getName().toStringUtf8(), header.getValue().toByteArray());
        }
        return new LogRecord(
                record.getStream(), record.getOffset(), version, op, record.getKey().toByteArray(),
                record.getValue().toByteArray(), headers, timeMs,
                record.hasEventTimeUs() ? record.getEventTimeUs() : null);
    }

    /** Follows a stream's records from before the job was planned. Users never get it. */
    static LogRecord endOfHistory(String stream) {
        return new LogRecord(stream, -1, 0, Op.APPEND, new byte[0], new byte[0], Map.of(), 0, null);
    }

    boolean isEndOfHistory() {
        return offset < 0;
    }

    /** The action of a captured change without a key: I, U, D or T. Otherwise empty. */
    String action() {
        String action = op == Op.APPEND && key.length == 0 ? header("action") : "";
        return switch (action) {
            case "I", "U", "D" -> action;
            case "T" -> new String(value, UTF_8).equals("{}") ? action : "";
            default -> "";
        };
    }

    boolean isPartial() {
        return header("partial").equals("columns");
    }

    void checkIsInsert() {
        check(op != Op.DELETE && !isPartial() && List.of("", "I").contains(action()),
                "it changes earlier rows, but the stream is read as insert-only");
    }

    void check(boolean condition, String problem) {
        if (!condition) {
            throw failure(problem, null);
        }
    }

    IllegalStateException failure(String problem, Throwable cause) {
        return new IllegalStateException("record " + offset + " of " + stream + ": " + problem, cause);
    }

    /** The row that this record leaves. */
    LogRecord asRow(byte[] row) {
        return new LogRecord(stream, offset, version, op, key, row, new HashMap<>(), timeMs, eventTimeUs);
    }

    private String header(String name) {
        return headers.containsKey(name) ? new String(headers.get(name), UTF_8) : "";
    }
}
