package millrace.flink;

import java.util.List;
import java.util.Set;
import java.util.concurrent.CopyOnWriteArrayList;
import org.apache.flink.configuration.ConfigOption;
import org.apache.flink.streaming.api.datastream.DataStream;
import org.apache.flink.streaming.api.datastream.DataStreamSink;
import org.apache.flink.streaming.api.functions.sink.v2.DiscardingSink;
import org.apache.flink.table.connector.ChangelogMode;
import org.apache.flink.table.connector.ProviderContext;
import org.apache.flink.table.connector.sink.DataStreamSinkProvider;
import org.apache.flink.table.connector.sink.DynamicTableSink;
import org.apache.flink.table.data.RowData;
import org.apache.flink.table.factories.DynamicTableSinkFactory;

/** Another connector's upsert sink. It records the changes of a table with the columns k and n. */
public final class RecordingSink
        implements DynamicTableSinkFactory, DynamicTableSink, DataStreamSinkProvider {
    static final List<String> CHANGES = new CopyOnWriteArrayList<>();

    @Override
    public DataStreamSink<?> consumeDataStream(ProviderContext provider, DataStream<RowData> rows) {
        return rows.map(RecordingSink::add).setParallelism(rows.getParallelism())
                .sinkTo(new DiscardingSink<>());
    }

    private static Boolean add(RowData row) {
        return CHANGES.add(row.getRowKind().shortString() + " " + row.getInt(0) + "=" + row.getInt(1));
    }

    @Override
    public String factoryIdentifier() {
        return "recording";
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
    public DynamicTableSink createDynamicTableSink(DynamicTableSinkFactory.Context context) {
        return this;
    }

    @Override
    public ChangelogMode getChangelogMode(ChangelogMode requested) {
        return ChangelogMode.upsert();
    }

    @Override
    public SinkRuntimeProvider getSinkRuntimeProvider(DynamicTableSink.Context context) {
        return this;
    }

    @Override
    public DynamicTableSink copy() {
        return this;
    }

    @Override
    public String asSummaryString() {
        return factoryIdentifier();
    }
}
