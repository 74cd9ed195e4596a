package millrace.flink;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.google.gson.JsonObject;
import java.io.IOException;
import java.io.Serializable;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.regex.Pattern;
import millrace.client.Client;
import millrace.v1.DescribeStreamResponse;
import millrace.v1.Schema;
import org.apache.flink.api.common.functions.util.ListCollector;
import org.apache.flink.api.common.serialization.DeserializationSchema;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.table.data.GenericRowData;
import org.apache.flink.table.data.RowData;
import org.apache.flink.table.factories.FactoryUtil;
import org.apache.flink.table.types.logical.LogicalTypeRoot;
import org.apache.flink.table.types.logical.RowType;

/**
 * Corrects Flink's JSON format for streams with schemas. It expects base64 and UTC, so it would misread their
 * bytes and refuse their time zones.
 */
final class JsonWithSchema implements Serializable {
    private static final long serialVersionUID = 1;
    private static final Pattern HEX_OR_OFFSET =
            Pattern.compile("\"([^\"]++)\"\\s*:\\s*\"([\\\\x\\p{XDigit}]++|[-\\d :.T+]++)\"");

    private final Configuration options;
    private final RowType type;
    // The declared columns that may need it, with their types in a schema.
    private final HashMap<String, String> candidates = new HashMap<>();
    private final HashMap<String, Described> streams = new HashMap<>();
    private transient Client client;

    private record Described(long version, Map<String, String> types) {}

    JsonWithSchema(Configuration options, RowType type) {
        this.options = options;
        this.type = type;
        for (var field : type.getFields()) {
            boolean isCandidate = field.getType().isAnyOf(LogicalTypeRoot.BINARY, LogicalTypeRoot.VARBINARY,
                    LogicalTypeRoot.TIMESTAMP_WITH_LOCAL_TIME_ZONE);
            if (isCandidate && options.get(FactoryUtil.FORMAT).equals("json")) {
                candidates.put(field.getName(), ColumnTypes.toMillrace(field));
            }
        }
    }

    List<RowData> decode(DeserializationSchema<RowData> format, LogRecord record) throws IOException {
        var rows = new ArrayList<RowData>();
        var json = candidates.isEmpty() ? null : parseIfDescribed(record);
        if (json == null) {
            format.deserialize(record.value(), new ListCollector<>(rows));
            return rows;
        }
        var values = new HashMap<Integer, Object>();
        candidates.forEach((name, wanted) -> {
            if (json.has(name) && json.get(name).isJsonPrimitive() && wanted.equals(typeOf(name, record))) {
                int index = type.getFieldIndex(name);
                values.put(index, decodeColumn(index, json.get(name).getAsString(), record));
                json.add(name, null);
            }
        });
        format.deserialize(json.toString().getBytes(UTF_8), new ListCollector<>(rows));
        rows.forEach(row -> values.forEach(((GenericRowData) row)::setField));
        return rows;
    }

    void close() {
        if (client != null) {
            client.close();
        }
    }

    /** Returns null for a record that is left to the format. */
    private JsonObject parseIfDescribed(LogRecord record) {
        if (streams.computeIfAbsent(record.stream(), this::describe).types.isEmpty()
                && !hasSchemaNow(record)) {
            return null;
        }
        try {
            return JsonRows.parse(record, record.value());
        } catch (IllegalStateException notAnObject) {
            return null;
        }
    }

    /** Only a value that a schema would give another meaning is worth a request. */
    private boolean hasSchemaNow(LogRecord record) {
        return streams.get(record.stream()).version < record.version()
                && HEX_OR_OFFSET.matcher(new String(record.value(), UTF_8)).results().map(of -> of.group(1))
                .anyMatch(name -> candidates.containsKey(name) && typeOf(name, record) != null);
    }

    private Object decodeColumn(int index, String text, LogRecord record) {
        try {
            return ColumnDecoder.of(type.getTypeAt(index)).decode(text);
        } catch (RuntimeException error) {
            if (Boolean.parseBoolean(options.getString("json.ignore-parse-errors", ""))) {
                return null;
            }
            throw record.failure("column " + type.getFieldNames().get(index) + " cannot hold its value",
                    error);
        }
    }

    /** The column may have been added since the last look. */
    private String typeOf(String column, LogRecord record) {
        var known = streams.get(record.stream());
        if (!known.types.containsKey(column) && known.version < record.version()) {
            streams.put(record.stream(), describe(record.stream()));
        }
        return streams.get(record.stream()).types.get(column);
    }

    private Described describe(String stream) {
        client = client == null ? MillraceOptions.connect(options) : client;
        var found = new Described(Lookups.latestVersion(client), new HashMap<>());
        Lookups.describe(client, stream).map(DescribeStreamResponse::getSchema)
                .filter(schema -> schema.getEnvelope().isEmpty()).map(Schema::getColumnsList)
                .ifPresent(columns -> columns.forEach(of -> found.types.put(of.getName(), of.getType())));
        return found;
    }
}
