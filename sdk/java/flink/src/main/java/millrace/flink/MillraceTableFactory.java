package millrace.flink;

import static millrace.flink.MillraceOptions.ADDRESSES;
import static millrace.flink.MillraceOptions.STREAMS;
import static org.apache.flink.util.Preconditions.checkArgument;

import java.util.HashSet;
import java.util.Set;
import org.apache.flink.configuration.ConfigOption;
import org.apache.flink.configuration.ConfigOptions;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.table.connector.sink.DynamicTableSink;
import org.apache.flink.table.connector.source.DynamicTableSource;
import org.apache.flink.table.factories.DeserializationFormatFactory;
import org.apache.flink.table.factories.DynamicTableSinkFactory;
import org.apache.flink.table.factories.DynamicTableSourceFactory;
import org.apache.flink.table.factories.FactoryUtil;
import org.apache.flink.table.factories.SerializationFormatFactory;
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
        return Set.of(ADDRESSES, FactoryUtil.FORMAT);
    }

    @Override
    public Set<ConfigOption<?>> optionalOptions() {
        var options = new HashSet<>(MillraceOptions.OPTIONAL);
        options.add(KEY_FORMAT);
        return options;
    }

    @Override
    public DynamicTableSource createDynamicTableSource(Context context) {
        var table = FactoryUtil.createTableFactoryHelper(this, context);
        var format = table.discoverDecodingFormat(DeserializationFormatFactory.class, FactoryUtil.FORMAT);
        table.validateExcept("key.");
        int[] key = context.getPrimaryKeyIndexes();
        return new SqlSource(options(context), format, context.getPhysicalRowDataType(), key);
    }

    @Override
    public DynamicTableSink createDynamicTableSink(Context context) {
        var table = FactoryUtil.createTableFactoryHelper(this, context);
        var format = table.discoverEncodingFormat(SerializationFormatFactory.class, FactoryUtil.FORMAT);
        var keyFormat = table.discoverOptionalEncodingFormat(SerializationFormatFactory.class, KEY_FORMAT);
        table.validate();
        var options = options(context);
        int[] key = context.getPrimaryKeyIndexes();
        checkArgument(options.get(STREAMS).size() == 1, "a sink needs exactly one name in streams");
        checkArgument(keyFormat.isPresent() == key.length > 0, "set key.format with a PRIMARY KEY");
        checkArgument(key.length == 0 || format.getChangelogMode().containsOnly(RowKind.INSERT),
                "a sink with a PRIMARY KEY needs a format of plain rows, such as json");
        checkArgument(key.length == 0 || keyFormat.get().getChangelogMode().containsOnly(RowKind.INSERT),
                "key.format must be a format of plain rows, or a delete would not have the key of its row");
        return new SqlSink(options, format, keyFormat.orElse(null), context.getPhysicalRowDataType(), key);
    }

    private static Configuration options(Context context) {
        return Configuration.fromMap(context.getCatalogTable().getOptions());
    }
}
