package millrace.flink;

import static millrace.flink.MillraceOptions.ACCEPT_INCOMPLETE;
import static millrace.flink.MillraceOptions.ACCEPT_TRIMMED;
import static millrace.flink.MillraceOptions.BOUNDED;
import static millrace.flink.MillraceOptions.CONSUMER;
import static millrace.flink.MillraceOptions.IDLE_LAG;
import static millrace.flink.MillraceOptions.NEEDS_HISTORY;
import static millrace.flink.MillraceOptions.PREFIX;
import static millrace.flink.MillraceOptions.REMOVED;
import static millrace.flink.MillraceOptions.START;
import static millrace.flink.MillraceOptions.STREAMS;
import static org.apache.flink.util.Preconditions.checkState;

import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.TreeSet;
import java.util.concurrent.CompletableFuture;
import millrace.client.Client;
import millrace.v1.PullRequest;
import millrace.v1.PullResponse;
import millrace.v1.Stream;
import org.apache.flink.api.common.eventtime.Watermark;
import org.apache.flink.api.connector.source.ReaderOutput;
import org.apache.flink.api.connector.source.SourceReader;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.core.io.InputStatus;

/** Emits whole versions. Flink takes checkpoints only between two calls of {@link #pollNext}. */
final class PullReader implements SourceReader<LogRecord, Position> {
    private final Configuration options;
    private final Client client;
    private final Cursors cursors;
    private final PullRequest.Builder request;
    private final Map<String, Long> streams = new HashMap<>();
    private Fetcher fetcher;
    private boolean hasResponse;
    private boolean isTokenRefused;
    private long version;
    private long watermarkMs = -1;

    PullReader(Configuration options) {
        this.options = options;
        client = MillraceOptions.connect(options);
        cursors = options.contains(CONSUMER) ? new Cursors(client, options.get(CONSUMER)) : null;
        request = PullRequest.newBuilder()
                .addAllStreams(new TreeSet<>(options.get(STREAMS)))
                .setNewest(options.get(START) == MillraceOptions.Start.NEWEST)
                .setFollow(!options.get(BOUNDED));
        options.getOptional(PREFIX).ifPresent(request::setPrefix);
        if (options.get(START) == MillraceOptions.Start.CURSOR) {
            request.setConsumer(options.get(CONSUMER));
        }
    }

    /** Flink passes the restored state here, before {@link #start}. */
    @Override
    public void addSplits(List<Position> splits) {
        checkState(fetcher == null && splits.size() == 1, "unexpected splits: %s", splits);
        var restored = splits.get(0);
        var kept = new TreeSet<>(restored.request().getStreamsList());
        kept.removeIf(name -> options.get(REMOVED).contains(name) && !options.get(STREAMS).contains(name));
        String before = selection(restored.request().toBuilder().clearStreams().addAllStreams(kept).build());
        String now = selection(request.build());
        // An added stream would lack its earlier rows, and a removed one would keep them.
        checkState(before.equals(now), "the restored source read %s, and cannot change to %s", before, now);
        request.setResumeToken(restored.request().getResumeToken());
        version = restored.version();
        watermarkMs = restored.watermarkMs();
        streams.putAll(restored.streams());
    }

    @Override
    public void start() {
        if (!hasPosition() && !request.getConsumer().isEmpty() && !options.get(ACCEPT_TRIMMED)) {
            // The pull creates the missing cursors, so a restarted job would pass a later check.
            checkNotTrimmed(cursors.trimmedWithoutCursor(request.build()));
        }
        var first = request.clone();
        if (!hasPosition() && !options.get(REMOVED).isEmpty()) {
            // A job that starts at its cursors has no state that names the deleted streams.
            first.setSkipDeletedThrough(Long.MAX_VALUE);
        }
        fetcher = new Fetcher(client.pull(first.build()));
    }

    @Override
    public InputStatus pollNext(ReaderOutput<LogRecord> output) throws InterruptedException {
        if (!fetcher.available().isDone()) {
            return InputStatus.NOTHING_AVAILABLE;
        }
        if (hasPosition() && !hasResponse && !isTokenRefused && fetcher.hasFailedWith("unknown_stream")) {
            // The node has accepted the token's cluster. This pull emits nothing unless removeMissing agrees.
            isTokenRefused = true;
            var withoutToken = request.clone().clearResumeToken().clearNewest().setAfter(version)
                    .setSkipDeletedThrough(Long.MAX_VALUE);
            fetcher = new Fetcher(client.pull(withoutToken.build()));
            return InputStatus.NOTHING_AVAILABLE;
        }
        var response = fetcher.take();
        if (response == null) {
            return InputStatus.END_OF_INPUT;
        }
        if (!hasPosition()) {
            checkNewJob(response.getAddedList());
            checkNotTrimmed(response.getTrimmedStreamsList());
        }
        if (!hasResponse) {
            removeMissing(response.getAddedList());
            hasResponse = true;
        }
        emit(response, output);
        // The tables never had the rows of a partial version, so checkpoints must wait.
        while (response.getPartial()) {
            response = Objects.requireNonNull(fetcher.take(), "the pull ended inside a snapshot");
            emit(response, output);
        }
        request.setResumeToken(response.getResumeToken());
        version = response.getVersion();
        advanceWatermark(response, output);
        return InputStatus.MORE_AVAILABLE;
    }

    @Override
    public CompletableFuture<Void> isAvailable() {
        return fetcher.available();
    }

    @Override
    public List<Position> snapshotState(long checkpoint) {
        if (!hasPosition()) {
            return List.of();
        }
        var position = new Position(request.build(), version, watermarkMs, Map.copyOf(streams));
        if (cursors != null) {
            cursors.checkpointTaken(checkpoint, position);
        }
        return List.of(position);
    }

    @Override
    public void notifyCheckpointComplete(long checkpoint) {
        if (cursors != null) {
            cursors.checkpointCompleted(checkpoint);
        }
    }

    @Override
    public void notifyNoMoreSplits() {}

    @Override
    public void close() {
        if (fetcher != null) {
            fetcher.close();
        }
        if (cursors != null) {
            cursors.close();
        }
        client.close();
    }

    private void checkNewJob(List<Stream> found) {
        if (cursors != null && request.getConsumer().isEmpty()) {
            cursors.checkUnused(found);
        }
        if (options.get(NEEDS_HISTORY)) {
            String advice = "so the format would retract rows that this job has not read. Declare a PRIMARY "
                    + "KEY, and set table.exec.source.cdc-events-duplicate and scan.accept-partial-rows";
            checkState(options.get(START) == MillraceOptions.Start.OLDEST,
                    "scan.start (%s) skips records, %s", options.get(START), advice);
            for (var stream : found) {
                checkState(client.describeStream(stream.getName()).getFirstOffset() == 0,
                        "%s is compacted or trimmed, %s", stream.getName(), advice);
            }
        }
    }

    private void checkNotTrimmed(List<String> trimmed) {
        checkState(trimmed.isEmpty() || options.get(ACCEPT_TRIMMED),
                "the streams %s are trimmed, so this job would lack their oldest records. To read the rest, "
                + "set scan.accept-trimmed-streams", trimmed);
    }

    private void checkTopics(List<String> incomplete) {
        for (String topic : incomplete) {
            checkState(options.get(ACCEPT_INCOMPLETE),
                    "%s is only partition 0 of its topic. Start a job without state that has the other "
                    + "partitions (%s/1 and so on) in streams or under scan.prefix, or set "
                    + "scan.accept-incomplete-topics", topic, topic);
        }
    }

    /** A deleted stream may have had unread records, so only the user can let the job continue. */
    private void removeMissing(List<Stream> found) {
        var missing = Position.withoutRemoved(streams);
        found.forEach(stream -> missing.remove(stream.getName()));
        checkState(options.get(REMOVED).containsAll(missing),
                "the streams %s were deleted, with any records after v%s. To continue without them, restore "
                + "the job with their names in scan.removed-streams", missing, version);
        // The state keeps each name, so an option that stays set does not excuse later deletions.
        boolean hasConsent = !missing.isEmpty() || !streams.keySet().containsAll(options.get(REMOVED));
        addStreams(found);
        checkState(hasConsent || !isTokenRefused,
                "a stream under scan.prefix was created and deleted after v%s. To continue without its "
                + "records, restore the job with a name added to scan.removed-streams", version);
        missing.forEach(name -> streams.put(name, Position.REMOVED_ID));
        options.get(REMOVED).forEach(name -> streams.putIfAbsent(name, Position.REMOVED_UNREAD_ID));
    }

    private void addStreams(List<Stream> added) {
        for (var stream : added) {
            Long id = streams.put(stream.getName(), stream.getId());
            checkState(id == null || id == Position.REMOVED_UNREAD_ID || id == stream.getId(),
                    "%s was deleted and created again: start the job without its state", stream.getName());
        }
    }

    private void emit(PullResponse response, ReaderOutput<LogRecord> output) {
        checkTopics(response.getIncompleteTopicsList());
        addStreams(response.getAddedList());
        long timeMs = Math.max(response.getCommitTimeUs() / 1000, watermarkMs + 1);
        for (var record : response.getRecordsList()) {
            output.collect(LogRecord.of(record, response.getVersion(), timeMs), timeMs);
        }
    }

    private void advanceWatermark(PullResponse response, ReaderOutput<LogRecord> output) {
        // The next version may commit in the same millisecond.
        long nextMs = response.getCommitTimeUs() / 1000 - 1;
        boolean isIdle = response.getRecordsCount() == 0 && response.getAddedCount() == 0;
        if (isIdle && options.contains(IDLE_LAG) && !fetcher.available().isDone()) {
            nextMs = Math.max(nextMs, System.currentTimeMillis() - options.get(IDLE_LAG).toMillis());
        }
        if (nextMs > watermarkMs) {
            watermarkMs = nextMs;
            output.emitWatermark(new Watermark(nextMs));
        } else if (isIdle && !options.contains(IDLE_LAG)) {
            output.markIdle();
        }
    }

    private boolean hasPosition() {
        return !request.getResumeToken().isEmpty();
    }

    private static String selection(PullRequest request) {
        return request.getStreamsList() + (request.hasPrefix() ? " and " + request.getPrefix() + "*" : "");
    }
}
