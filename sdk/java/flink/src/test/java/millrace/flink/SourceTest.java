package millrace.flink;

import static java.nio.charset.StandardCharsets.UTF_8;
import static millrace.flink.MillraceOptions.ADDRESSES;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.nio.file.Path;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Deque;
import java.util.List;
import java.util.function.BooleanSupplier;
import millrace.client.Node;
import millrace.flink.Events.Cut;
import millrace.flink.Events.Horizon;
import org.apache.flink.api.common.eventtime.Watermark;
import org.apache.flink.api.connector.source.ReaderOutput;
import org.apache.flink.api.connector.source.SourceEvent;
import org.apache.flink.api.connector.source.SourceOutput;
import org.apache.flink.metrics.groups.UnregisteredMetricsGroup;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;

/** The reader at each point where Flink could take a checkpoint. */
class SourceTest extends ConnectorTestBase {
    private static final Deque<SourceEvent> EVENTS = new ArrayDeque<>();

    @Test
    void aCheckpointInsideASnapshotIsNotWholeAndNoneIsInsideAVersion() throws Exception {
        for (String key : List.of("1", "2", "3", "1")) {
            commit(event("compacted", key, "v"), event("plain", null, "v"));
        }
        node.cli("stream", "compact", "compacted");
        String large = "x".repeat(1_500_000);
        commit(event("compacted", "4", large), event("plain", null, large), event("plain", null, large));
        String[] options = {"streams=compacted;plain", "scan.consumer=inside"};
        List<Position> state;
        int count;
        try (var reader = reader(List.of(), options)) {
            count = nextRecords(reader).size();
            state = reader.snapshotState(1);
            reader.notifyCheckpointComplete(1);
            assertEquals(Cut.torn(1), EVENTS.getLast());
        }
        try (var reader = reader(state, options)) {
            while (count < 7) {
                count += nextRecords(reader).size();
            }
            assertEquals(7, count);
            assertEquals(3, nextRecords(reader).size());
            long version = reader.snapshotState(2).get(0).version();
            assertEquals(version, ((Cut) EVENTS.getLast()).from());
        }
    }

    @Test
    void cursorsFollowCompletedCheckpointsAndNewStreams() throws Exception {
        String[] options = {"scan.prefix=db.", "scan.consumer=job"};
        commit(event("db.a", null, "1"));
        List<Position> state;
        long version;
        try (var reader = reader(List.of(), options)) {
            nextRecords(reader);
            reader.snapshotState(1);
            reader.notifyCheckpointComplete(1);
            version = commit(event("db.b", null, "2"));
            assertEquals(List.of("2"), nextRecords(reader));
            state = reader.snapshotState(2);
            commit(event("db.a", null, "3"));
            nextRecords(reader);
            reader.snapshotState(3);
            reader.notifyCheckpointComplete(2);
        }
        for (String stream : List.of("db.a", "db.b")) {
            assertEquals(version, client.describeStream(stream).getCursors(0).getVersion());
        }
        for (String start : List.of("oldest", "newest", "cursor")) {
            assertEquals(List.of("3"), first(state, options[0], options[1], "scan.start=" + start));
        }
        assertEquals(List.of("3"), first(List.of(), options[0], options[1], "scan.start=cursor"));
        assertFails("already has a cursor", () -> first(List.of(), options));
    }

    @Test
    void aJobAtTheNewestVersionReleasesTheHistoryOnlyWithACheckpoint() throws Exception {
        long skipped = commit(event("history", null, "old"));
        try (var reader = reader(List.of(), "streams=history", "scan.consumer=job", "scan.start=newest")) {
            while (client.describeStream("history").getCursorsCount() == 0) {
                Thread.sleep(10);
            }
            commit(event("history", null, "new"));
            assertEquals(List.of("new"), nextRecords(reader));
            assertEquals(0, client.describeStream("history").getCursors(0).getVersion());
            reader.snapshotState(1);
            reader.notifyCheckpointComplete(1);
        }
        assertTrue(client.describeStream("history").getCursors(0).getVersion() > skipped);
    }

    @Test
    void aNewJobNeedsConsentToReadATrimmedStream() throws Exception {
        long version = commit(event("short", null, "lost"));
        var state = checkpointAfter(List.of("lost"), List.of(), "streams=short");
        commit(event("short", null, "kept"));
        node.cli("stream", "trim", "short", "--through", String.valueOf(version));
        String consumer = "scan.consumer=second";
        for (String start : List.of("scan.start=oldest", "scan.start=cursor")) {
            for (String streams : List.of("streams=short", "scan.prefix=short")) {
                assertFails("[short] are trimmed", () -> first(List.of(), streams, consumer, start));
            }
            assertEquals(List.of("kept"),
                    first(List.of(), "streams=short", consumer, start, "scan.accept-trimmed-streams=true"));
        }
        // Only a checkpoint records the consent.
        String start = "scan.start=cursor";
        assertFails("[short] are trimmed", () -> first(List.of(), "streams=short", consumer, start));
        checkpointAfter(List.of("kept"), List.of(), "streams=short", consumer, start,
                "scan.accept-trimmed-streams=true");
        commit(event("short", null, "later"));
        assertEquals(List.of("later"), first(List.of(), "streams=short", consumer, start));
        assertEquals(List.of("kept"), first(state, "streams=short"));
    }

    @Test
    void aJobNeedsConsentToReadPartOfATopic() throws Exception {
        String topic = "streams=clicks";
        commit(event("clicks", null, "a"));
        var state = checkpointAfter(List.of("a"), List.of(), topic);
        try (var part = reader(List.of(), topic);
                var whole = reader(List.of(), topic, "scan.prefix=clicks/")) {
            assertEquals(nextRecords(part), nextRecords(whole));
            commit(event("clicks/1", null, "b"));
            assertFails("only partition 0", () -> nextRecords(part));
            assertEquals(List.of("b"), nextRecords(whole));
        }
        assertFails("only partition 0", () -> first(List.of(), topic));
        assertFails("only partition 0", () -> first(state, topic));
        assertEquals(List.of("a"), first(List.of(), topic + ";clicks/1"));
        assertEquals(List.of("a"), first(List.of(), topic, "scan.accept-incomplete-topics=true"));
    }

    @Test
    void aRestoreReadsAnAddedStreamAndRefusesAReplacedOne() throws Exception {
        commit(event("other", null, "older"));
        commit(event("replaced", null, "old"));
        var state = checkpointAfter(List.of("old"), List.of(), "streams=replaced");
        assertEquals(List.of("older"), first(state, "streams=replaced;other", "scan.start=newest"));
        client.deleteStream("replaced");
        commit(event("replaced", null, "new"));
        assertFails("deleted", () -> first(state, "streams=replaced"));
    }

    @Test
    void aPrefixContinuesOnlyWithoutTheStreamsThatTheUserNames() throws Exception {
        String prefix = "scan.prefix=day.";
        commit(event("day.1", null, "a"), event("day.2", null, "a"), event("day.3", null, "a"));
        var before = checkpointAfter(List.of("a", "a", "a"), List.of(), prefix);
        long version = commit(event("day.1", null, "lost"), event("day.3", null, "b"));
        client.deleteStream("day.1");
        client.deleteStream("day.2");
        assertFails("[day.1, day.2] were deleted", () -> first(before, prefix));
        assertFails("were deleted", () -> first(before, prefix, "scan.removed-streams=day.1"));
        var after = checkpointAfter(List.of("b"), before, prefix, "scan.consumer=days",
                "scan.removed-streams=day.1;day.2;day.3");
        assertEquals(version, client.describeStream("day.3").getCursors(0).getVersion());
        commit(event("day.4", null, "c"));
        var later = checkpointAfter(List.of("c"), after, prefix);
        commit(event("day.1", null, "new"));
        assertFails("created again", () -> first(later, prefix, "scan.removed-streams=day.1"));
    }

    @Test
    void aStreamThatWasCreatedAndDeletedNeedsNewConsentEachTime() throws Exception {
        String prefix = "scan.prefix=brief.";
        String removed = "scan.removed-streams=brief.0;brief.kept";
        commit(event("brief.kept", null, "a"));
        var state = checkpointAfter(List.of("a"), List.of(), prefix, removed);
        for (String name : List.of("brief.1", "brief.2")) {
            commit(event(name, null, "lost"), event("brief.kept", null, "half"));
            client.deleteStream(name);
            var before = state;
            String stale = removed;
            assertFails("created and deleted", () -> first(before, prefix));
            assertFails("created and deleted", () -> first(before, prefix, stale));
            removed += ";" + name;
            state = checkpointAfter(List.of("half"), before, prefix, removed, "scan.start=newest");
        }
        commit(event("brief.1", null, "new"));
        assertEquals(List.of("new"), first(state, prefix));
    }

    @Test
    void aJobWithoutStateNeedsConsentToPassADeletedStreamAtItsCursors() throws Exception {
        String prefix = "scan.prefix=at.";
        String consumer = "scan.consumer=at";
        commit(event("at.kept", null, "a"));
        checkpointAfter(List.of("a"), List.of(), prefix, consumer);
        commit(event("at.gone", null, "lost"), event("at.kept", null, "b"));
        client.deleteStream("at.gone");
        assertFails("unknown_stream", () -> first(List.of(), prefix, consumer, "scan.start=cursor"));
        assertEquals(List.of("b"),
                first(List.of(), prefix, consumer, "scan.start=cursor", "scan.removed-streams=at.gone"));
    }

    @Test
    void anotherClusterIsRefusedEvenWithConsent(@TempDir Path directory) throws Exception {
        String prefix = "scan.prefix=own.";
        commit(event("own.a", null, "a"));
        var state = checkpointAfter(List.of("a"), List.of(), prefix);
        try (var other = new Node(directory)) {
            other.cli("stream", "create", "own.b");
            String address = "addresses=" + other.address();
            assertFails("another cluster", () -> first(state, prefix, address));
            assertFails("another cluster", () -> first(state, prefix, address, "scan.removed-streams=own.a"));
        }
    }

    @Test
    void aNamedStreamCanBeRemovedButCannotReturn() throws Exception {
        String removed = "scan.removed-streams=gone";
        commit(event("gone", null, "a"), event("kept", null, "a"));
        var before = checkpointAfter(List.of("a", "a"), List.of(), "streams=gone;kept");
        commit(event("kept", null, "b"));
        client.deleteStream("gone");
        assertFails("unknown_stream", () -> first(before, "streams=gone;kept", removed));
        assertFails("cannot change", () -> first(before, "streams=kept"));
        var after = checkpointAfter(List.of("b"), before, "streams=kept", removed);
        assertFails("cannot change", () -> first(after, "streams=gone;kept", removed));
    }

    @Test
    void anIdleSourceDoesNotHoldBackWatermarks() throws Exception {
        commit(event("quiet", null, "skipped"));
        var output = new Output();
        try (var reader = reader(List.of(), "streams=quiet", "scan.start=newest")) {
            pollUntil(reader, output, () -> output.isIdle || output.watermarkMs > 0);
            commit(event("quiet", null, "new"));
            pollUntil(reader, output, () -> !output.values.isEmpty());
        }
        assertEquals(List.of("new"), output.values);
    }

    private static PullReader reader(List<Position> state, String... options) {
        var all = settings().set(ADDRESSES, List.of(node.address()));
        all.addAll(settings(options));
        var reader = new PullReader(new Scan(all), false, EVENTS::add,
                UnregisteredMetricsGroup.createSourceReaderMetricGroup());
        try {
            if (!state.isEmpty()) {
                reader.addSplits(state);
            }
            reader.start();
            reader.handleSourceEvents(Horizon.UNLIMITED);
        } catch (IllegalStateException refusal) {
            reader.close();
            throw refusal;
        }
        return reader;
    }

    private static List<Position> checkpointAfter(
            List<String> expected, List<Position> state, String... options) throws Exception {
        try (var reader = reader(state, options)) {
            assertEquals(expected, nextRecords(reader));
            var next = reader.snapshotState(1);
            reader.notifyCheckpointComplete(1);
            return next;
        }
    }

    private static List<String> first(List<Position> state, String... options) throws Exception {
        try (var reader = reader(state, options)) {
            return nextRecords(reader);
        }
    }

    private static List<String> nextRecords(PullReader reader) throws Exception {
        var output = new Output();
        pollUntil(reader, output, () -> !output.values.isEmpty());
        return output.values;
    }

    private static void pollUntil(PullReader reader, Output output, BooleanSupplier isDone) throws Exception {
        while (!isDone.getAsBoolean()) {
            reader.isAvailable().get();
            reader.pollNext(output);
        }
    }

    private static final class Output implements ReaderOutput<LogRecord> {
        private final List<String> values = new ArrayList<>();
        private long watermarkMs = Long.MIN_VALUE;
        private boolean isIdle;

        @Override
        public void collect(LogRecord record) {
            values.add(new String(record.value(), UTF_8));
        }

        @Override
        public void collect(LogRecord record, long timeMs) {
            assertTrue(timeMs > watermarkMs);
            collect(record);
        }

        @Override
        public void emitWatermark(Watermark watermark) {
            watermarkMs = watermark.getTimestamp();
        }

        @Override
        public void markIdle() {
            isIdle = true;
        }

        @Override
        public void markActive() {
            isIdle = false;
        }

        @Override
        public SourceOutput<LogRecord> createOutputForSplit(String split) {
            return this;
        }

        @Override
        public void releaseOutputForSplit(String split) {}
    }
}
