package millrace.flink;

import static millrace.flink.MillraceOptions.PROGRESS_TABLE;
import static millrace.flink.MillraceOptions.SINK_GROUP;
import static millrace.flink.MillraceOptions.SINK_NAME;
import static org.apache.flink.util.Preconditions.checkState;

import java.util.HashSet;
import java.util.List;
import java.util.UUID;
import millrace.client.Client;
import org.apache.flink.api.common.state.ListState;
import org.apache.flink.api.common.state.ListStateDescriptor;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.metrics.Counter;
import org.apache.flink.runtime.state.StateInitializationContext;
import org.apache.flink.runtime.state.StateSnapshotContext;
import org.apache.flink.streaming.api.datastream.DataStream;
import org.apache.flink.streaming.api.operators.AbstractStreamOperator;
import org.apache.flink.streaming.api.operators.OneInputStreamOperator;

/** A sink's single committing task. It commits at each completed checkpoint that has whole transactions. */
abstract class CommitOperator<I, O> extends AbstractStreamOperator<O>
        implements OneInputStreamOperator<I, O> {
    private static final long serialVersionUID = 1;
    // The readers' reports reach the JobManager before the checkpoint completes, but on other threads.
    private static final int VERDICT_ATTEMPTS_MAX = 200;
    private static final long VERDICT_PAUSE_MS = 10;

    final Configuration options;
    transient Client client;
    transient Committer committer;
    private transient ListState<byte[]> state;
    private transient Counter tornCheckpoints;
    private transient boolean isFinished;
    private final HashSet<UUID> scans = new HashSet<>();
    // The first checkpoint after the end of the input.
    private long lastCheckpoint = Long.MAX_VALUE;

    CommitOperator(Configuration options) {
        this.options = options.clone();
    }

    /** Call it with the operator's input, while the job is built. */
    CommitOperator<I, O> after(DataStream<?> input) {
        var all = Scan.before(input.getTransformation());
        // A sink must commit when its input ends, whether or not the others can.
        checkState(!options.contains(SINK_GROUP) || all.isEmpty() || !all.stream().allMatch(Scan::isBounded),
                "a sink that reads only bounded scans cannot be in a group: set its sink.group to ''");
        // Its reader ends before it learns whether the sink holds its rows.
        checkState(all.size() == 1 || all.stream()
                .noneMatch(scan -> scan.sharesEnd() && scan.options().contains(MillraceOptions.CONSUMER)),
                "a bounded scan beside other scans cannot have cursors: set its scan.consumer to ''");
        all.forEach(scan -> scans.add(scan.id()));
        return this;
    }

    /** The output since the last checkpoint. */
    abstract List<Prepared> takePrepared();

    @Override
    public void initializeState(StateInitializationContext context) throws Exception {
        CheckpointSettings.requireForSink(getRuntimeContext().getJobConfiguration());
        checkState(getRuntimeContext().getTaskInfo().getNumberOfParallelSubtasks() == 1,
                "the Millrace sink's committer must have a parallelism of 1");
        client = MillraceOptions.connect(options);
        ChunkWriter.open(client, options.get(PROGRESS_TABLE), true);
        state = context.getOperatorStateStore()
                .getListState(new ListStateDescriptor<>("commits", byte[].class));
        committer = new Committer(client, options);
        committer.recover(state.get());
        Replacement.checkAlone(getRuntimeContext(), options, committer.owesTruncate());
        if (!options.contains(SINK_GROUP)) {
            Publication.publish(client, options, List.of(committer.backlog(0)), false);
        }
        state.clear();
        tornCheckpoints = getMetricGroup().counter("unfinishedCheckpoints");
        getMetricGroup().gauge("pendingCommittables", committer::pendingCount);
    }

    @Override
    public void snapshotState(StateSnapshotContext context) throws Exception {
        long checkpoint = context.getCheckpointId();
        boolean replaces = committer.owesTruncate();
        if (replaces) {
            committer.addTruncate(checkpoint);
        }
        takePrepared().forEach(prepared -> committer.add(checkpoint, prepared));
        state.update(committer.snapshot());
        lastCheckpoint = isFinished ? Math.min(lastCheckpoint, checkpoint) : lastCheckpoint;
        var backlog = committer.backlog(checkpoint);
        // A sink on its own needs only the verdict.
        call(checkpoint, options.contains(SINK_GROUP)
                ? backlog : new Backlog("", backlog.sink(), "", List.of()));
        Replacement.check(!replaces || !call(checkpoint, null).isOwnInputRestored(),
                "would leave only later changes, because the job is restored: start a new job");
    }

    @Override
    public void notifyCheckpointComplete(long checkpoint) throws Exception {
        super.notifyCheckpointComplete(checkpoint);
        var reply = call(checkpoint, null);
        for (int left = VERDICT_ATTEMPTS_MAX; left > 0
                && reply.verdict() == JobCuts.Verdict.UNKNOWN; left--) {
            Thread.sleep(VERDICT_PAUSE_MS);
            reply = call(checkpoint, null);
        }
        // This task's state ends with its last checkpoint, so it cannot leave that for later.
        boolean isLast = checkpoint >= lastCheckpoint;
        boolean isWhole = reply.verdict() == JobCuts.Verdict.WHOLE;
        checkState(!isLast || reply.isOwnInputWhole(),
                "the job was drained inside a source transaction or snapshot, so its last output is not "
                + "committed: restore it from its last checkpoint");
        boolean isAlone = !options.contains(SINK_GROUP) || isLast && !isWhole;
        var backlogs = isAlone ? List.of(committer.backlog(checkpoint)) : reply.backlogs();
        if (isLast || !backlogs.isEmpty() && backlogs.get(0).sink().equals(options.get(SINK_NAME))) {
            Publication.publish(client, options, backlogs, isWhole || isLast);
            if (reply.verdict() != JobCuts.Verdict.UNKNOWN) {
                Rendezvous.finish(getRuntimeContext(), group(), checkpoint);
            }
        }
        tornCheckpoints.inc(isWhole ? 0 : 1);
        committer.release(checkpoint, isLast);
        state.clear();
    }

    @Override
    public void finish() throws Exception {
        isFinished = true;
        super.finish();
    }

    @Override
    public void close() throws Exception {
        if (client != null) {
            client.close();
        }
        super.close();
    }

    private Rendezvous.Reply call(long checkpoint, Backlog backlog) throws Exception {
        return Rendezvous.call(getRuntimeContext(), group(), checkpoint, scans, backlog);
    }

    private String group() {
        return options.getOptional(SINK_GROUP).map(name -> "millrace group " + name)
                .orElse("millrace sink " + options.get(SINK_NAME));
    }
}
