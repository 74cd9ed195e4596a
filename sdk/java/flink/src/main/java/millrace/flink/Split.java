package millrace.flink;

import static millrace.flink.MillraceOptions.CONSUMER;

import java.util.List;
import java.util.Optional;
import millrace.client.Client;
import millrace.flink.CheckedPull.Version;
import millrace.v1.PullResponse;

/** The streams of one pull, and how far a reader has emitted them. */
final class Split {
    final Fetcher fetcher;
    private final Scan scan;
    private final Client client;
    private final Position start;
    // Null for a bounded scan without a consumer.
    private final Cursors cursors;
    // Null before the first response.
    private Version emitted;
    // The first after any snapshot.
    private long firstVersion = -1;
    private long log;
    private boolean hasHistory;

    Split(Scan scan, Client client, Position start, Runnable onChange) {
        this.scan = scan;
        this.client = client;
        this.start = start;
        hasHistory = scan.plan() == null;
        var named = scan.options().getOptional(CONSUMER).map(name -> new Cursors(client, name)).orElse(null);
        cursors = named != null || scan.isBounded() ? named
                : new Cursors(client, new DefaultCursors(client, scan, start.request().getStreamsList()));
        fetcher = new Fetcher(new CheckedPull(scan, client, named, start), onChange);
    }

    /** Takes the first response, which has only the position, whatever its version. */
    boolean hasBegun() {
        if (emitted == null) {
            // Nodes of 0.3.0 name their log only in the token.
            take(Long.MAX_VALUE).ifPresent(
                    first -> log = Long.parseUnsignedLong(first.getResumeToken().split("\\.")[1]));
        }
        return emitted != null;
    }

    Optional<PullResponse> take(long through) {
        var next = Optional.ofNullable(fetcher.takeThrough(through));
        emitted = next.orElse(emitted);
        if (firstVersion < 0 && emitted != null && !isInSnapshot()) {
            firstVersion = version();
        }
        return next.map(Version::response);
    }

    long log() {
        return log;
    }

    long version() {
        return emitted.response().getVersion();
    }

    /** The streams do not change between {@link #version} and this one. */
    long unchangedThrough() {
        long next = fetcher.nextVersion();
        return next == Long.MAX_VALUE ? version() : Math.max(version(), next - 1);
    }

    boolean isInSnapshot() {
        return emitted.response().getPartial();
    }

    /** Rows from before the job was planned may have other types, so they count only together. */
    boolean isWhole() {
        return hasHistory && isBetweenChanges();
    }

    /** Returns the streams once, when they first have a state that must fit the table's types. */
    List<String> endHistory() {
        if (hasHistory || !isBetweenChanges() || unchangedThrough() < scan.plan().version()) {
            return List.of();
        }
        hasHistory = true;
        return start.request().getStreamsList();
    }

    Position snapshot(long checkpoint, long watermarkMs) {
        if (emitted == null) {
            return start;
        }
        var request = start.request().toBuilder().setResumeToken(emitted.response().getResumeToken());
        // The consumer's cursors keep the snapshot that a restore continues in.
        request.setConsumer(isInSnapshot() ? scan.options().get(CONSUMER, "") : "");
        request.setWithRows(request.getWithRows() && isInSnapshot());
        var position = new Position(request.build(), version(), watermarkMs, emitted.streams());
        if (cursors != null) {
            cursors.checkpointTaken(checkpoint, position, firstVersion);
        }
        return position;
    }

    void checkpointIsWhole(long checkpoint) {
        if (cursors != null) {
            cursors.checkpointIsWhole(checkpoint);
        }
    }

    void checkpointCompleted(long checkpoint) {
        if (cursors != null) {
            cursors.checkpointCompleted(checkpoint);
        }
    }

    void checkCursors() {
        if (cursors != null) {
            cursors.check();
        }
    }

    void close() {
        scan.temporaryConsumer().ifPresent(name -> new Cursors(client, name)
                .deleteAndClose(start.request().getStreamsList(), fetcher.opened::join));
        fetcher.close();
        if (cursors != null) {
            cursors.close();
        }
    }

    private boolean isBetweenChanges() {
        return emitted != null && !isInSnapshot() && !emitted.response().getUnfinished();
    }
}
