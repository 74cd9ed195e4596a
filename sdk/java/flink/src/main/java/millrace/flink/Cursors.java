package millrace.flink;

import static org.apache.flink.util.Preconditions.checkState;

import java.util.ArrayList;
import java.util.HashSet;
import java.util.List;
import java.util.NavigableMap;
import java.util.Set;
import java.util.TreeMap;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicReference;
import millrace.client.Client;
import millrace.client.MillraceException;
import millrace.v1.PullRequest;
import millrace.v1.Stream;
import org.apache.flink.runtime.execution.SuppressRestartsException;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;

/**
 * Moves a consumer's cursors to each whole checkpoint, in the background. The first one creates them,
 * so a job that finds cursors and has no state is not their owner.
 */
final class Cursors {
    private static final Logger LOG = LoggerFactory.getLogger(Cursors.class);
    private static final int CHECKPOINTS_MAX = 32;
    private static final int PULL_STREAMS_MAX = 10_000;
    private static final long CLOSE_WAIT_MS = 10_000;
    // Another checkpoint would not succeed either.
    private static final Set<String> FINAL_CODES = Set.of("bad_name", "permission_denied");

    private final Client client;
    private final String consumer;
    // Null if the user has named the consumer.
    private final TemporaryCursors temporary;
    private final NavigableMap<Long, Target> taken = new TreeMap<>();
    private final AtomicReference<Target> completed = new AtomicReference<>();
    private final ExecutorService background = Executors.newSingleThreadExecutor();
    // Only the background thread uses this.
    private final Set<String> withCursor = new HashSet<>();
    private long lastCompleted;
    private volatile MillraceException refusal;

    /**
     * Sinks hold their output until a checkpoint is whole, so a job that starts at the cursors needs its
     * input. Any other checkpoint only creates the missing cursors, at the split's first version.
     */
    private record Target(Position position, long version, boolean advances) {}

    Cursors(Client client, String consumer) {
        this(client, consumer, null);
    }

    private Cursors(Client client, String consumer, TemporaryCursors temporary) {
        this.client = client;
        this.consumer = consumer;
        this.temporary = temporary;
    }

    /** For a job without a consumer. It goes on if it cannot have them, as jobs of earlier releases did. */
    static Cursors temporary(Client client, Scan scan, List<String> streams) {
        String name = TemporaryCursors.PREFIX + scan.id();
        return new Cursors(client, name, new TemporaryCursors(client, name, streams));
    }

    /** The records before an earlier job's cursor may be trimmed, and a new job would silently lack them. */
    void checkUnused(List<Stream> streams) {
        for (var stream : streams) {
            checkState(!hasCursor(stream.getName()),
                    "scan.consumer (%s) already has a cursor in %s: restore its job, set scan.start to "
                    + "cursor, or drop the cursor", consumer, stream.getName());
        }
    }

    /** The streams that this request would report as trimmed. It creates no cursor. */
    List<String> trimmedWithoutCursor(PullRequest request) {
        var names = new HashSet<>(request.getStreamsList());
        if (request.hasPrefix()) {
            client.listStreams(request.getPrefix()).forEach(stream -> names.add(stream.getName()));
        }
        names.removeIf(this::hasCursor);
        var trimmed = new ArrayList<String>();
        for (var some : split(List.copyOf(names))) {
            try (var pull = client.pull(PullRequest.newBuilder().addAllStreams(some).build())) {
                trimmed.addAll(pull.next().getTrimmedStreamsList());
            }
        }
        return trimmed;
    }

    void checkpointTaken(long checkpoint, Position position, long firstVersion) {
        taken.put(checkpoint, new Target(position, firstVersion, false));
        if (taken.size() > CHECKPOINTS_MAX) {
            taken.pollFirstEntry();
        }
    }

    /** It may come before or after the completion. */
    void checkpointIsWhole(long checkpoint) {
        taken.computeIfPresent(checkpoint, (id, of) -> new Target(of.position, of.position.version(), true));
        if (checkpoint == lastCompleted) {
            checkpointCompleted(checkpoint);
        }
    }

    void checkpointCompleted(long checkpoint) {
        lastCompleted = checkpoint;
        var target = taken.get(checkpoint);
        taken.headMap(checkpoint).clear();
        if (target != null && completed.getAndSet(target) == null) {
            background.execute(this::advanceOrWarn);
        }
    }

    /** Without its cursors, a job would lose its input to a later compaction or trim. */
    void check() {
        if (refusal != null && temporary == null) {
            String message = "scan.consumer (" + consumer + ") cannot have cursors";
            throw new SuppressRestartsException(new IllegalStateException(message, refusal));
        }
    }

    /** Waits for the advance of a job's last checkpoint. */
    void close() {
        background.shutdown();
        try {
            background.awaitTermination(CLOSE_WAIT_MS, TimeUnit.MILLISECONDS);
        } catch (InterruptedException interrupt) {
            Thread.currentThread().interrupt();
        }
        background.shutdownNow();
    }

    /** In the background, because Flink interrupts a task that it cancels. A stream may be gone. */
    void deleteAndClose(List<String> streams, Runnable awaitCreation) {
        background.execute(awaitCreation);
        streams.forEach(stream -> background.execute(() -> {
            try {
                client.deleteCursor(consumer, List.of(stream));
            } catch (MillraceException error) {
                LOG.warn("cannot delete the cursor of {} in {}", consumer, stream, error);
            }
        }));
        boolean wasInterrupted = Thread.interrupted();
        close();
        if (wasInterrupted) {
            Thread.currentThread().interrupt();
        }
    }

    /** A prefix may have more streams than a pull can list. */
    private static List<List<String>> split(List<String> streams) {
        var parts = new ArrayList<List<String>>();
        for (int first = 0; first < streams.size(); first += PULL_STREAMS_MAX) {
            parts.add(streams.subList(first, Math.min(first + PULL_STREAMS_MAX, streams.size())));
        }
        return parts;
    }

    private boolean hasCursor(String stream) {
        var all = client.describeStream(stream).getCursorsList();
        return all.stream().anyMatch(cursor -> cursor.getConsumer().equals(consumer));
    }

    private void pinSnapshots(Position position) {
        if (withCursor.addAll(Position.withoutRemoved(position.streams()))) {
            try (var pull = client.pull(position.request())) {
                pull.next();
            }
        }
    }

    private void advanceOrWarn() {
        var target = completed.getAndSet(null);
        try {
            advance(target);
        } catch (MillraceException error) {
            // The next checkpoint tries again, and creates any cursor that was dropped.
            withCursor.clear();
            refusal = FINAL_CODES.contains(error.code()) ? error : null;
            LOG.warn("cannot advance the cursors of {} to v{}", consumer, target.version, error);
        }
    }

    private void advance(Target target) {
        var position = target.position;
        if (temporary != null) {
            // Before the end of the snapshots, it has no first version. A refusal would only be repeated.
            if (target.version >= 0 && refusal == null) {
                temporary.moveTo(position.version());
            }
            return;
        }
        if (!position.request().getConsumer().isEmpty()) {
            pinSnapshots(position);
            return;
        }
        var streams = Position.withoutRemoved(position.streams());
        var added = streams.stream().filter(withCursor::add).toList();
        for (var some : split(added)) {
            // Only a pull creates cursors.
            var request = PullRequest.newBuilder().setConsumer(consumer).addAllStreams(some);
            try (var pull = client.pull(request.setAfter(target.version).build())) {
                pull.next();
            }
        }
        if (target.advances && !streams.isEmpty()) {
            client.advanceCursor(consumer, streams, target.version);
        }
    }
}
