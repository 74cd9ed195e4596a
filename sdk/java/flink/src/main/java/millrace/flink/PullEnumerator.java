package millrace.flink;

import static millrace.flink.MillraceOptions.STREAMS;

import java.util.Collections;
import java.util.Comparator;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Set;
import java.util.TreeSet;
import java.util.concurrent.RejectedExecutionException;
import java.util.concurrent.atomic.AtomicBoolean;
import millrace.flink.Events.Cut;
import millrace.flink.Events.Fetched;
import millrace.flink.Events.Finished;
import millrace.flink.Events.Horizon;
import org.apache.flink.api.connector.source.SourceEvent;
import org.apache.flink.api.connector.source.SplitEnumerator;
import org.apache.flink.api.connector.source.SplitEnumeratorContext;

/** Gives new streams to a source's readers, and connects them to {@link JobCuts}. */
final class PullEnumerator implements SplitEnumerator<Position, ScanState> {
    private final SplitEnumeratorContext<Position> context;
    private final Scan scan;
    private final ScanState first;
    private final String job;
    private final JobCuts.Member member;
    private final JobCuts cuts;
    // These are by reader.
    private final Map<Integer, Horizon> sent = new HashMap<>();
    private final Map<Integer, Set<String>> owned = new HashMap<>();
    private final Map<Integer, Long> awaitingSinks = new HashMap<>();
    private final Set<Integer> unassigned = new TreeSet<>();
    private final Set<Integer> running = new HashSet<>();
    private final AtomicBoolean isSendQueued = new AtomicBoolean(true);
    private boolean isRestored;
    private long sentWhole;

    PullEnumerator(SplitEnumeratorContext<Position> context, Scan scan, ScanState first) {
        this.context = context;
        this.scan = scan;
        this.first = first;
        job = Objects.requireNonNull(context.metricGroup().getAllVariables().get("<job_id>"), "the job's id");
        member = new JobCuts.Member(scan, first, context.currentParallelism(), this::queueSend);
        cuts = JobCuts.join(job, member);
    }

    @Override
    public void start() {
        isSendQueued.set(false);
    }

    @Override
    public void addReader(int reader) {
        // An error while Flink restores the enumerator would hang the job.
        first.checkContinuesAs(cuts.checkedQueries());
        running.add(reader);
        sent.remove(reader);
        cuts.setFetched(member, reader, null);
    }

    @Override
    public void addSplitsBack(List<Position> splits, int reader) {
        owned.remove(reader);
        awaitingSinks.remove(reader);
    }

    @Override
    public void handleSplitRequest(int reader, String host) {}

    @Override
    public void handleSourceEvent(int reader, SourceEvent event) {
        if (event instanceof Fetched fetched) {
            cuts.setFetched(member, reader, fetched);
        } else if (event instanceof Cut cut) {
            cuts.report(member, reader, cut);
        } else if (event instanceof Events.SinksDone awaited) {
            awaitingSinks.put(reader, awaited.checkpoint());
            sendSinksDone();
        } else if (event instanceof Finished) {
            running.remove(reader);
        } else if (event instanceof Events.Streams restored) {
            owned.put(reader, restored.names());
            isRestored |= restored.isRestored();
            unassigned.add(reader);
            assignNewStreams();
        }
    }

    /** Flink delivers these events before the checkpoint, and later ones after it. */
    @Override
    public ScanState snapshotState(long checkpoint) {
        // Another table's enumerator may have started after this one's readers.
        var queries = cuts.queries();
        try {
            first.checkContinuesAs(cuts.checkedQueries());
        } catch (RuntimeException refusal) {
            // Thrown here, it fails only the checkpoint.
            context.runInCoordinatorThread(() -> {
                throw refusal;
            });
            throw refusal;
        }
        var horizon = cuts.begin(member, checkpoint, running);
        if (scan.isAligned(horizon)) {
            sent.clear();
            send(new Horizon(horizon.version(), horizon.timeMs(), true));
            sent.replaceAll((reader, due) -> horizon);
        }
        return new ScanState(scan.isBounded() ? member.end() : Horizon.NONE.version(), queries);
    }

    @Override
    public void notifyCheckpointAborted(long checkpoint) {
        cuts.release(member, checkpoint);
    }

    @Override
    public void close() {
        JobCuts.leave(job, member);
    }

    private void assignNewStreams() {
        int count = context.currentParallelism();
        if (owned.size() < count || context.registeredReaders().size() < count) {
            return;
        }
        var missing = new TreeSet<>(scan.options().get(STREAMS));
        owned.values().forEach(missing::removeAll);
        for (String stream : missing) {
            Collections.min(unassigned.stream().map(owned::get).toList(), Comparator.comparingInt(Set::size))
                    .add(stream);
        }
        for (int reader : unassigned) {
            context.sendEventToSourceReader(reader,
                    new Events.Streams(new TreeSet<>(owned.get(reader)), isRestored));
        }
        unassigned.clear();
    }

    /** Any enumerator's thread calls it. */
    private void queueSend() {
        if (isSendQueued.getAndSet(true)) {
            return;
        }
        try {
            context.runInCoordinatorThread(() -> {
                isSendQueued.set(false);
                var horizon = cuts.horizon(member);
                send(horizon);
                if (scan.options().contains(MillraceOptions.CONSUMER) && scan.isAligned(horizon)) {
                    sendWhole(cuts.lastWhole());
                }
                sendSinksDone();
            });
        } catch (RejectedExecutionException closing) {
            isSendQueued.set(false);
        }
    }

    private void sendWhole(long checkpoint) {
        if (checkpoint > sentWhole) {
            sentWhole = checkpoint;
            context.registeredReaders().keySet()
                    .forEach(reader -> context.sendEventToSourceReader(reader, new Events.Whole(checkpoint)));
        }
    }

    private void sendSinksDone() {
        for (int reader : context.registeredReaders().keySet()) {
            Long checkpoint = awaitingSinks.get(reader);
            if (checkpoint != null && cuts.areSinksDone(checkpoint)) {
                context.sendEventToSourceReader(reader, new Events.SinksDone(awaitingSinks.remove(reader)));
            }
        }
    }

    /** An event for a task that has ended fails the job, so a bounded reader gets only its end. */
    private void send(Horizon horizon) {
        if (scan.isBounded() && horizon.equals(Horizon.NONE)) {
            return;
        }
        for (int reader : context.registeredReaders().keySet()) {
            if (!horizon.equals(sent.put(reader, horizon))) {
                context.sendEventToSourceReader(reader, horizon);
            }
        }
    }
}
