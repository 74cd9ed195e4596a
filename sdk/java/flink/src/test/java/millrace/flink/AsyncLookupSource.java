package millrace.flink;

import java.util.Collection;
import java.util.List;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import org.apache.flink.configuration.ConfigOption;
import org.apache.flink.table.connector.source.DynamicTableSource;
import org.apache.flink.table.connector.source.LookupTableSource;
import org.apache.flink.table.connector.source.lookup.AsyncLookupFunctionProvider;
import org.apache.flink.table.data.GenericRowData;
import org.apache.flink.table.data.RowData;
import org.apache.flink.table.factories.DynamicTableSourceFactory;
import org.apache.flink.table.functions.AsyncLookupFunction;

/** The connector `async-lookup`, whose row with the key k has n = factor * k. */
public final class AsyncLookupSource implements DynamicTableSourceFactory, LookupTableSource {
    /** With 0, the table is empty. */
    static volatile int factor;
    static volatile long delayMs;

    @Override
    public LookupRuntimeProvider getLookupRuntimeProvider(LookupContext context) {
        return AsyncLookupFunctionProvider.of(new Lookup());
    }

    @Override
    public String factoryIdentifier() {
        return "async-lookup";
    }

    @Override
    public Set<ConfigOption<?>> requiredOptions() {
        return Set.of();
    }

    @Override
    public Set<ConfigOption<?>> optionalOptions() {
        return Set.of();
    }

    @Override
    public DynamicTableSource createDynamicTableSource(DynamicTableSourceFactory.Context context) {
        return this;
    }

    @Override
    public DynamicTableSource copy() {
        return this;
    }

    @Override
    public String asSummaryString() {
        return factoryIdentifier();
    }

    /** Flink requires a public class. */
    public static final class Lookup extends AsyncLookupFunction {
        private static final long serialVersionUID = 1;

        @Override
        public CompletableFuture<Collection<RowData>> asyncLookup(RowData key) {
            int k = key.getInt(0);
            int n = factor * k;
            return CompletableFuture.supplyAsync(() -> n == 0 ? List.of() : List.of(GenericRowData.of(k, n)),
                    CompletableFuture.delayedExecutor(delayMs, TimeUnit.MILLISECONDS));
        }
    }
}
