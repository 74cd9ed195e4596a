package millrace.flink;

import static org.apache.flink.util.Preconditions.checkArgument;

import java.io.ByteArrayOutputStream;
import java.io.IOException;
import java.io.UncheckedIOException;
import java.util.List;
import millrace.v1.Column;
import millrace.v1.Schema;
import org.apache.flink.api.common.serialization.SerializationSchema;
import org.apache.flink.table.api.ValidationException;
import org.apache.flink.table.data.RowData;
import org.apache.flink.table.types.logical.RowType;

/** Writes a typed table's rows as JSON objects, or its keys as arrays. */
record RowEncoder(ColumnEncoder[] columns, boolean isKey) implements SerializationSchema<RowData> {
    /** Refuses a declaration whose rows may not fit the schema. */
    static RowEncoder rows(RowType type, Schema schema) {
        for (var column : schema.getColumnsList()) {
            checkArgument(!column.getNotNull() || type.getFieldIndex(column.getName()) >= 0,
                    "the sink lacks the column %s, which is not null", column.getName());
        }
        for (var field : type.getFields()) {
            String own = ColumnTypes.toMillrace(field);
            String target = column(schema, field.getName()).getType();
            boolean isText = own.equals("text") && target.matches("text.*|uuid|json");
            checkArgument(isText || target.equals(own) || target.equals(ColumnTypes.family(own)),
                    "column %s is %s, but the sink declares %s", field.getName(), target, field.getType());
        }
        return new RowEncoder(encoders(type, schema, type.getFieldNames()), false);
    }

    /** For the first values of the key. */
    static RowEncoder keys(RowType type, Schema schema, int count) {
        return new RowEncoder(encoders(type, schema, schema.getKeyList().subList(0, count)), true);
    }

    @Override
    public byte[] serialize(RowData row) {
        var bytes = new ByteArrayOutputStream();
        // Closing ends the array or object.
        try (var out = RowDecoder.JSON.createGenerator(bytes)) {
            if (isKey) {
                out.writeStartArray();
            } else {
                out.writeStartObject();
            }
            for (var column : columns) {
                if (!isKey) {
                    out.writeFieldName(column.name());
                }
                column.write(row, out);
            }
        } catch (IOException error) {
            throw new UncheckedIOException(error);
        }
        return bytes.toByteArray();
    }

    private static ColumnEncoder[] encoders(RowType type, Schema schema, List<String> names) {
        return names.stream().map(name -> ColumnEncoder.of(type, column(schema, name)))
                .toArray(ColumnEncoder[]::new);
    }

    private static Column column(Schema schema, String name) {
        return schema.getColumnsList().stream().filter(column -> column.getName().equals(name)).findAny()
                .orElseThrow(() -> new ValidationException("the table has no column " + name));
    }
}
