package millrace.flink;

import static org.apache.flink.util.Preconditions.checkArgument;

import com.fasterxml.jackson.core.JsonFactory;
import com.fasterxml.jackson.core.JsonParser;
import com.fasterxml.jackson.core.JsonToken;
import com.fasterxml.jackson.core.StreamReadConstraints;
import java.io.IOException;
import java.io.Serializable;
import java.util.HashMap;
import org.apache.flink.table.data.GenericRowData;
import org.apache.flink.table.types.logical.LogicalType;
import org.apache.flink.table.types.logical.LogicalTypeRoot;
import org.apache.flink.table.types.logical.RowType;

/** Turns a JSON row into Flink's, with its metadata columns. A missing column is NULL. */
final class RowDecoder implements Serializable {
    static final JsonFactory JSON =
            JsonFactory.builder().streamReadConstraints(StreamReadConstraints.builder()
            .maxStringLength(Integer.MAX_VALUE).maxNumberLength(Integer.MAX_VALUE).build()).build();
    private static final long serialVersionUID = 1;
    private static final int SHOWN_CHARS_MAX = 60;

    private final RowType type;
    private final MetadataColumn[] metadata;
    private final HashMap<String, Integer> indexes = new HashMap<>();
    private final LogicalTypeRoot[] roots;
    private transient ColumnDecoder[] columns;

    RowDecoder(RowType type, MetadataColumn... metadata) {
        this.type = type;
        this.metadata = metadata;
        type.getFieldNames().forEach(name -> indexes.put(name, indexes.size()));
        roots = type.getChildren().stream().map(LogicalType::getTypeRoot).toArray(LogicalTypeRoot[]::new);
        // Refuses a type while the job is planned.
        columns();
    }

    /** The cause is the record that adds or retracts the row. */
    GenericRowData decode(LogRecord record, LogRecord cause) {
        GenericRowData row;
        try {
            row = decode(record.value());
        } catch (IllegalArgumentException error) {
            throw record.failure(error.getMessage(), error.getCause());
        }
        for (int i = 0; i < metadata.length; i++) {
            row.setField(indexes.size() + i, metadata[i].read(record, cause));
        }
        return row;
    }

    GenericRowData decode(byte[] json) {
        var row = new GenericRowData(indexes.size() + metadata.length);
        try (var parser = JSON.createParser(json)) {
            checkArgument(parser.nextToken() == JsonToken.START_OBJECT, "its row is not a JSON object");
            for (String name = parser.nextFieldName(); name != null; name = parser.nextFieldName()) {
                Integer index = indexes.get(name);
                if (parser.nextToken() != JsonToken.VALUE_NULL && index != null) {
                    row.setField(index, decodeValue(index, parser));
                }
                parser.skipChildren();
            }
        } catch (IOException error) {
            throw new IllegalArgumentException("its row is not JSON", error);
        }
        for (int i = 0; i < indexes.size(); i++) {
            if (row.isNullAt(i) && !type.getTypeAt(i).isNullable()) {
                throw new IllegalArgumentException("column " + type.getFields().get(i).getName()
                        + " is null");
            }
        }
        return row;
    }

    private Object decodeValue(int index, JsonParser parser) throws IOException {
        // Most columns are integers, which need no string.
        if (parser.currentToken() == JsonToken.VALUE_NUMBER_INT) {
            var width = parser.getNumberType();
            if (roots[index] == LogicalTypeRoot.INTEGER && width == JsonParser.NumberType.INT) {
                return parser.getIntValue();
            } else if (roots[index] == LogicalTypeRoot.BIGINT && width != JsonParser.NumberType.BIG_INTEGER) {
                return parser.getLongValue();
            }
        }
        String text = parser.getText();
        try {
            checkArgument(parser.currentToken().isScalarValue(), "not a number or a string");
            return columns()[index].decode(text);
        } catch (RuntimeException error) {
            var column = type.getFields().get(index).asSummaryString();
            String shown = text.substring(0, Math.min(SHOWN_CHARS_MAX, text.length()));
            throw new IllegalArgumentException("column " + column + " cannot hold " + shown, error);
        }
    }

    private ColumnDecoder[] columns() {
        if (columns == null) {
            columns = type.getChildren().stream().map(ColumnDecoder::of).toArray(ColumnDecoder[]::new);
        }
        return columns;
    }
}
