package millrace.flink;

import static millrace.flink.MillraceOptions.ADDRESSES;
import static millrace.flink.MillraceOptions.BOUNDED;
import static millrace.flink.MillraceOptions.CONSUMER;
import static millrace.flink.MillraceOptions.STREAMS;
import static org.apache.flink.util.Preconditions.checkArgument;

import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Set;
import org.apache.flink.api.common.RuntimeExecutionMode;
import org.apache.flink.configuration.ConfigOption;
import org.apache.flink.configuration.ConfigOptions;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.configuration.ExecutionOptions;
import org.apache.flink.table.connector.Projection;
import org.apache.flink.table.connector.sink.DynamicTableSink;
import org.apache.flink.table.connector.source.DynamicTableSource;
import org.apache.flink.table.factories.DeserializationFormatFactory;
import org.apache.flink.table.factories.DynamicTableSinkFactory;
import org.apache.flink.table.factories.DynamicTableSourceFactory;
import org.apache.flink.table.factories.FactoryUtil;
import org.apache.flink.table.factories.SerializationFormatFactory;
import org.apache.flink.table.types.DataType;
import org.apache.flink.table.types.logical.RowType;
import org.apache.flink.types.RowKind;

/** The SQL connector {@code millrace}. */
public final class MillraceTableFactory implements DynamicTableSourceFactory, DynamicTableSinkFactory {
    private static final ConfigOption<String> KEY_FORMAT =
            ConfigOptions.key("key.format").stringType().noDefaultValue();

    @Override
    public String factoryIdentifier() {
        return "millrace";
    }

    @Override
    public Set<ConfigOption<?>> requiredOptions() {
        return Set.of(ADDRESSES);
    }

    @Override
    public Set<ConfigOption<?>> optionalOptions() {
        var options = new HashSet<>(MillraceOptions.OPTIONAL);
        options.addAll(List.of(FactoryUtil.FORMAT, KEY_FORMAT, FactoryUtil.SINK_PARALLELISM));
        return options;
    }

    @Override
    public DynamicTableSource createDynamicTableSource(Context context) {
        var table = FactoryUtil.createTableFactoryHelper(this, context);
        if (!options(context).contains(FactoryUtil.FORMAT)) {
            table.validate();
            return typedSource(context);
        }
        var format = table.discoverDecodingFormat(DeserializationFormatFactory.class, FactoryUtil.FORMAT);
        table.validateExcept("key.");
        int[] key = context.getPrimaryKeyIndexes();
        boolean hasWatermark = !context.getCatalogTable().getResolvedSchema().getWatermarkSpecs().isEmpty();
        return new SqlSource(options(context), format, context.getPhysicalRowDataType(), key, hasWatermark);
    }

    @Override
    public DynamicTableSink createDynamicTableSink(Context context) {
        var table = FactoryUtil.createTableFactoryHelper(this, context);
        var options = options(context);
        checkArgument(options.get(STREAMS).size() == 1, "a sink needs exactly one name in streams");
        if (!options.contains(FactoryUtil.FORMAT)) {
            table.validateExcept(MillraceOptions.REPLACED_ID.key());
            checkArgument(!options.contains(KEY_FORMAT), "set format with key.format");
            return TypedSink.plan(options, context.getPhysicalRowDataType(), context.getPrimaryKeyIndexes());
        }
        var format = table.discoverEncodingFormat(SerializationFormatFactory.class, FactoryUtil.FORMAT);
        var keyFormat = table.discoverOptionalEncodingFormat(SerializationFormatFactory.class, KEY_FORMAT);
        table.validate();
        int[] key = context.getPrimaryKeyIndexes();
        checkArgument(keyFormat.isPresent() == key.length > 0, "set key.format with a PRIMARY KEY");
        checkArgument(key.length == 0 || format.getChangelogMode().containsOnly(RowKind.INSERT),
                "a sink with a PRIMARY KEY needs a format of plain rows, such as json");
        checkArgument(key.length == 0 || keyFormat.get().getChangelogMode().containsOnly(RowKind.INSERT),
                "key.format must be a format of plain rows, or a delete would not have the key of its row");
        return new SqlSink(options, format, keyFormat.orElse(null), context.getPhysicalRowDataType(), key);
    }

    private static TypedSource typedSource(Context context) {
        var options = options(context);
        boolean isBatch =
                context.getConfiguration().get(ExecutionOptions.RUNTIME_MODE) == RuntimeExecutionMode.BATCH;
        if (isBatch) {
            // Without checkpoints it moves no cursor.
            options.getOptional(CONSUMER)
                    .ifPresent(of -> options.set(MillraceOptions.TEMPORARY_CONSUMER, of));
            options.set(BOUNDED, true).removeConfig(CONSUMER);
        }
        MillraceSource.checkOptions(options);
        var type = context.getPhysicalRowDataType();
        var key = DataType.getFieldNames(Projection.of(context.getPrimaryKeyIndexes()).project(type));
        var plan = TablePlan.read(options, (RowType) type.getLogicalType(), Set.copyOf(key));
        return new TypedSource(options, plan, context.getObjectIdentifier().asSummaryString(), isBatch, type);
    }

    private static Configuration options(Context context) {
        var options = new HashMap<>(context.getCatalogTable().getOptions());
        // A hint cannot remove a catalog's option.
        options.remove(MillraceOptions.SINK_GROUP.key(), "");
        options.remove(CONSUMER.key(), "");
        return Configuration.fromMap(options);
    }
}
