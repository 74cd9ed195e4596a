package millrace.flink;

import static millrace.flink.MillraceOptions.PROGRESS_TABLE;
import static millrace.flink.MillraceOptions.SINK_NAME;
import static millrace.flink.MillraceOptions.STREAMS;

import java.io.IOException;
import java.util.HashMap;
import java.util.List;
import java.util.Optional;
import java.util.UUID;
import millrace.client.Client;
import millrace.v1.PullRequest;
import millrace.v1.TransactRequest;
import org.apache.flink.api.common.functions.AggregateFunction;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.runtime.execution.SuppressRestartsException;
import org.apache.flink.streaming.api.operators.StreamingRuntimeContext;

/** The truncate with which a new job replaces its target's rows. It is refused if rows would be lost. */
final class Replacement {
    private Replacement() {}

    /** Every sink calls it when it starts, so before the job's first commit. */
    static void checkAlone(StreamingRuntimeContext task, Configuration options, boolean truncates)
            throws IOException {
        for (String target : options.get(STREAMS)) {
            var join = new Sinks(options.get(SINK_NAME), truncates);
            String key = "millrace target " + options.get(MillraceOptions.ADDRESSES) + " " + target;
            boolean isAlone = task.getGlobalAggregateManager().updateGlobalAggregate(key, "", join);
            check(isAlone, "would delete the rows of another sink of " + target + ": use UNION ALL");
        }
    }

    /** Empty if the target does not exist yet. */
    static Optional<Chunk> truncate(Client client, Configuration options) {
        var names = options.get(STREAMS);
        check(names.size() == 1, "needs the target's name in streams");
        // The releases that ignore a lease also lack the truncate.
        var probe = PullRequest.newBuilder().addStreams(options.get(PROGRESS_TABLE)).setNewest(true);
        try (var pull = client.pull(probe.setLeaseMs(0).build())) {
            check(pull.next().hasLeaseMs(), "needs newer nodes: upgrade them");
        }
        return Lookups.describe(client, names.get(0)).map(target -> {
            check(target.getStream().getIsTable(), "needs a table, and " + names.get(0) + " is a stream");
            var request = TransactRequest.newBuilder();
            request.addWritesBuilder().setTable(names.get(0)).setTruncate(true);
            return new Chunk(UUID.randomUUID().toString(), request.build().toByteArray(), Chunk.INLINE,
                    target.hasSchema() ? names : List.of());
        });
    }

    /** A restart would fail in the same way. */
    static void check(boolean isAllowed, String problem) {
        if (!isAllowed) {
            throw new SuppressRestartsException(new IllegalStateException("sink.replace-rows " + problem));
        }
    }

    /** Runs in the JobManager. It keeps a target's sinks, each with whether it truncates. */
    private record Sinks(String sink, boolean truncates)
            implements AggregateFunction<Object, HashMap<String, Boolean>, Boolean> {
        @Override
        public HashMap<String, Boolean> createAccumulator() {
            return new HashMap<>();
        }

        @Override
        public HashMap<String, Boolean> add(Object unused, HashMap<String, Boolean> sinks) {
            sinks.put(sink, truncates);
            return sinks;
        }

        @Override
        public Boolean getResult(HashMap<String, Boolean> sinks) {
            return sinks.size() == 1 || !sinks.containsValue(true);
        }

        @Override
        public HashMap<String, Boolean> merge(HashMap<String, Boolean> one, HashMap<String, Boolean> other) {
            throw new UnsupportedOperationException("a job has one JobManager");
        }
    }
}
