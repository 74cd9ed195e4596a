package millrace.flink;

import java.io.Serializable;
import org.apache.flink.api.common.serialization.SerializationSchema;
import org.apache.flink.table.data.RowData;
import org.apache.flink.table.data.utils.ProjectedRowData;

/**
 * Turns a sink table's rows into mutations.
 *
 * @param keys null for a stream; it gets the columns of the key
 */
record MutationEncoder(
        String stream, SerializationSchema<RowData> values, SerializationSchema<RowData> keys, int[] key)
        implements Serializable {
    void open(SerializationSchema.InitializationContext context) throws Exception {
        values.open(context);
        if (keys != null) {
            keys.open(context);
        }
    }

    Mutation encode(RowData row) {
        if (keys == null) {
            return Mutation.append(stream, values.serialize(row));
        }
        byte[] encoded = keys.serialize(ProjectedRowData.from(key).replaceRow(row));
        return switch (row.getRowKind()) {
            case INSERT, UPDATE_AFTER -> Mutation.put(stream, encoded, values.serialize(row));
            case UPDATE_BEFORE, DELETE -> Mutation.delete(stream, encoded);
        };
    }
}
