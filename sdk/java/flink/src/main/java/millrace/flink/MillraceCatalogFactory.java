package millrace.flink;

import static millrace.flink.MillraceOptions.ADDRESSES;
import static millrace.flink.MillraceOptions.PREFIX;
import static millrace.flink.MillraceOptions.SINK_NAME;
import static millrace.flink.MillraceOptions.STREAMS;

import java.util.HashSet;
import java.util.List;
import java.util.Set;
import org.apache.flink.configuration.ConfigOption;
import org.apache.flink.configuration.ConfigOptions;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.table.catalog.Catalog;
import org.apache.flink.table.factories.CatalogFactory;
import org.apache.flink.table.factories.FactoryUtil;

/** The catalog type {@code millrace}. Its options apply to all of its tables. */
public final class MillraceCatalogFactory implements CatalogFactory {
    private static final ConfigOption<String> DEFAULT_DATABASE =
            ConfigOptions.key("default-database").stringType().defaultValue(MillraceCatalog.UNQUALIFIED);
    private static final ConfigOption<String> FUNCTION_TABLE =
            ConfigOptions.key("function-table").stringType().noDefaultValue();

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
        options.removeAll(Set.of(STREAMS, PREFIX, SINK_NAME, MillraceOptions.REPLACE_ROWS));
        options.addAll(List.of(DEFAULT_DATABASE, FUNCTION_TABLE, FactoryUtil.SINK_PARALLELISM));
        return options;
    }

    @Override
    public Catalog createCatalog(Context context) {
        FactoryUtil.createCatalogFactoryHelper(this, context).validate();
        var options = Configuration.fromMap(context.getOptions());
        MillraceOptions.checkConnection(options);
        String database = options.get(DEFAULT_DATABASE);
        String functionTable = options.get(FUNCTION_TABLE);
        options.removeConfig(DEFAULT_DATABASE);
        options.removeConfig(FUNCTION_TABLE);
        return new MillraceCatalog(context.getName(), database, functionTable, options);
    }
}
