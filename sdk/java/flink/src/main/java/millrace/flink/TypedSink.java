package millrace.flink;

import static millrace.flink.MillraceOptions.REPLACED_ID;
import static millrace.flink.MillraceOptions.STREAMS;
import static org.apache.flink.util.Preconditions.checkArgument;

import java.util.Set;
import millrace.v1.DescribeStreamResponse;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.table.connector.ChangelogMode;
import org.apache.flink.table.connector.Projection;
import org.apache.flink.table.connector.sink.DynamicTableSink;
import org.apache.flink.table.types.DataType;
import org.apache.flink.table.types.logical.RowType;

/** A sink table without a format. It writes a typed table or stream, and creates a missing one. */
record TypedSink(ParallelSink sink) implements DynamicTableSink {
    static TypedSink plan(Configuration options, DataType type, int[] key) {
        String name = options.get(STREAMS).get(0);
        var row = (RowType) type.getLogicalType();
        var keyType = (RowType) Projection.of(key).project(row);
        var schema = ColumnTypes.toSchema(row, keyType.getFieldNames()).toBuilder().setIsTyped(true).build();
        long id = BoundTable.UNKNOWN_ID;
        if (!options.contains(REPLACED_ID)) {
            try (var client = MillraceOptions.connect(options)) {
                var found = Lookups.describe(client, name);
                schema = found.map(DescribeStreamResponse::getSchema).orElse(schema);
                id = found.map(of -> of.getStream().getId()).orElse(id);
            }
        }
        checkArgument(schema.getSource().isEmpty(), "only the source %s writes %s", schema.getSource(), name);
        checkArgument(schema.getIsTyped(), "%s is not typed, so its sink needs a format", name);
        checkArgument(Set.copyOf(schema.getKeyList()).equals(Set.copyOf(keyType.getFieldNames())),
                "the sink's PRIMARY KEY must be the key of %s, %s", name, schema.getKeyList());
        var keys = key.length == 0 ? null : RowEncoder.keys(keyType, schema, key.length);
        var encoder = new MutationEncoder(name, RowEncoder.rows(row, schema), keys, key);
        return new TypedSink(new ParallelSink(options, encoder, schema, id));
    }

    @Override
    public ChangelogMode getChangelogMode(ChangelogMode requested) {
        return sink.schema().getKeyCount() == 0 ? ChangelogMode.insertOnly() : ChangelogMode.upsert();
    }

    @Override
    public SinkRuntimeProvider getSinkRuntimeProvider(Context context) {
        return sink.provider();
    }

    @Override
    public DynamicTableSink copy() {
        return this;
    }

    @Override
    public String asSummaryString() {
        return "Millrace";
    }
}
