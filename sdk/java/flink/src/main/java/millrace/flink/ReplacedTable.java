package millrace.flink;

import static millrace.flink.MillraceOptions.PREFIX;
import static millrace.flink.MillraceOptions.SINK_NAME;
import static millrace.flink.MillraceOptions.STREAMS;
import static org.apache.flink.util.Preconditions.checkArgument;

import java.util.stream.Stream;
import millrace.client.Client;
import millrace.v1.Schema;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.streaming.api.datastream.DataStream;
import org.apache.flink.table.connector.ProviderContext;

/**
 * The table of a CREATE OR REPLACE TABLE. Flink drops it before it plans the query, so the catalog leaves
 * that to the sink, which is planned last.
 */
record ReplacedTable(long id) {
    /** Whether that statement is calling the catalog. Flink's interface does not say. */
    static boolean isCaller() {
        var stack = StackWalker.getInstance(StackWalker.Option.RETAIN_CLASS_REFERENCE);
        return stack.walk(frames -> frames.anyMatch(frame ->
                frame.getMethodName().equals("getModifyOperation")
                        && frame.getDescriptor().contains("/ReplaceTableAsOperation;")));
    }

    /** Replaces it unless the job is bound to fail. Returns the sink of the new table. */
    ParallelSink replace(ParallelSink sink, ProviderContext context, DataStream<?> rows) {
        String name = sink.encoder().stream();
        var job = (Configuration) rows.getExecutionEnvironment().getConfiguration();
        CheckpointSettings.requireForSink(job);
        CheckpointSettings.requireAligned(job);
        checkKey(sink.schema());
        var sources = Stream.concat(
                Scan.before(rows.getTransformation()).stream().map(Scan::options),
                PlanNode.ofSink(context, job).lookups());
        try (var client = MillraceOptions.connect(sink.options())) {
            checkArgument(sources.noneMatch(source -> selects(source, name) && isSameCluster(client, source)),
                    "the query reads %s, so replacing it would lose its rows: write another table", name);
            var found = Lookups.describe(client, name).filter(table -> table.getStream().getId() == id);
            checkArgument(found.isPresent(), "%s was dropped meanwhile", name);
            MillraceCatalog.checkUnused(found.get());
            client.deleteStream(name);
            long created = client.createTyped(name, sink.schema()).getId();
            var options = sink.options().clone().set(SINK_NAME, MillraceCatalog.sinkName(name, created));
            return new ParallelSink(options, sink.encoder(), sink.schema(), created);
        }
    }

    /** The node would refuse it only after the deletion. */
    private static void checkKey(Schema schema) {
        for (var column : schema.getColumnsList()) {
            boolean isKey = schema.getKeyList().contains(column.getName());
            checkArgument(!isKey || !column.getType().matches("real|double"),
                    "column %s (%s) cannot be in the key", column.getName(), column.getType());
        }
    }

    private static boolean selects(Configuration source, String name) {
        return source.get(STREAMS).contains(name)
                || source.getOptional(PREFIX).filter(name::startsWith).isPresent();
    }

    /** Its addresses may differ, and the API shows no cluster id. Two clusters' versions are unrelated. */
    private static boolean isSameCluster(Client own, Configuration source) {
        try (var other = MillraceOptions.connect(source)) {
            long before = Lookups.latestVersion(own);
            long between = Lookups.latestVersion(other);
            return before <= between && between <= Lookups.latestVersion(own);
        }
    }
}
