package millrace.flink;

import java.io.IOException;
import java.io.Serializable;
import java.io.UncheckedIOException;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.NavigableMap;
import java.util.Set;
import java.util.TreeMap;
import java.util.UUID;
import org.apache.flink.api.common.functions.AggregateFunction;
import org.apache.flink.streaming.api.operators.StreamingRuntimeContext;
import org.apache.flink.util.InstantiationUtil;

/**
 * Runs in the JobManager. The sinks of a group leave their backlogs here during a checkpoint, and afterwards
 * get all of them with the sources' verdict.
 *
 * <p>Flink uses the job's class loader only for the function, so that carries the request, and returns bytes.
 *
 * @param scans those before the calling sink
 * @param backlog null to only ask
 * @param isDone the group has committed what it can of the checkpoint
 */
record Rendezvous(String job, String group, long checkpoint, Set<UUID> scans, Backlog backlog, boolean isDone)
        implements AggregateFunction<Object, NavigableMap<Long, Rendezvous.Round>, byte[]> {
    /** The backlogs are ordered by name. */
    record Reply(JobCuts.Verdict verdict, boolean isOwnInputWhole, boolean isOwnInputRestored,
            List<Backlog> backlogs) implements Serializable {}

    record Round(JobCuts.Checkpoint cuts, Set<UUID> scans, Map<String, Backlog> backlogs) {}

    static Reply call(StreamingRuntimeContext task, String group, long checkpoint, Set<UUID> scans,
            Backlog backlog) throws IOException, ClassNotFoundException {
        var request = new Rendezvous(jobOf(task), group, checkpoint, scans, backlog, false);
        byte[] reply = task.getGlobalAggregateManager().updateGlobalAggregate(group, "", request);
        return InstantiationUtil.deserializeObject(reply, Rendezvous.class.getClassLoader());
    }

    /** Lets the sources advance their cursors. */
    static void finish(StreamingRuntimeContext task, String group, long checkpoint) throws IOException {
        var request = new Rendezvous(jobOf(task), group, checkpoint, Set.of(), null, true);
        task.getGlobalAggregateManager().updateGlobalAggregate(group, "", request);
    }

    @Override
    public NavigableMap<Long, Round> createAccumulator() {
        return new TreeMap<>();
    }

    @Override
    public NavigableMap<Long, Round> add(Object unused, NavigableMap<Long, Round> rounds) {
        if (backlog != null) {
            // Only now: after the checkpoint, a failover may have closed the enumerators.
            var round = rounds.computeIfAbsent(
                    checkpoint, id -> new Round(JobCuts.find(job, id), new HashSet<>(), new TreeMap<>()));
            round.scans.addAll(scans);
            round.cuts.busySinks.add(group);
            round.backlogs.put(backlog.sink(), backlog);
            rounds.headMap(checkpoint - JobCuts.CHECKPOINTS_MAX).clear();
        } else if (isDone) {
            JobCuts.finishSink(job, checkpoint, group);
        }
        return rounds;
    }

    @Override
    public byte[] getResult(NavigableMap<Long, Round> rounds) {
        var round = backlog == null && !isDone ? rounds.get(checkpoint) : null;
        var reply = round == null ? new Reply(JobCuts.Verdict.TORN, false, false, List.of())
                : new Reply(round.cuts.verdict(round.scans),
                        round.cuts.verdict(scans) == JobCuts.Verdict.WHOLE, round.cuts.hasRestored(scans),
                        List.copyOf(round.backlogs.values()));
        try {
            return InstantiationUtil.serializeObject(reply);
        } catch (IOException error) {
            throw new UncheckedIOException(error);
        }
    }

    @Override
    public NavigableMap<Long, Round> merge(NavigableMap<Long, Round> one, NavigableMap<Long, Round> other) {
        throw new UnsupportedOperationException("a job has one JobManager");
    }

    private static String jobOf(StreamingRuntimeContext task) {
        return task.getJobInfo().getJobId().toString();
    }
}
