package millrace.flink;

import static java.nio.charset.StandardCharsets.UTF_8;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.IOException;
import java.util.ArrayList;
import java.util.List;
import java.util.Optional;
import java.util.function.UnaryOperator;
import java.util.stream.IntStream;
import millrace.v1.Event;
import millrace.v1.TransactRequest;
import org.apache.flink.streaming.api.datastream.DataStream;
import org.apache.flink.streaming.api.environment.StreamExecutionEnvironment;
import org.junit.jupiter.api.Test;

/** The commit protocol, with crashes at chosen points. Request ids play no part in it. */
class SinkTest extends ConnectorTestBase {
    @Test
    void aRestoredJobAndItsZombieCommitEachRowOnce() throws IOException {
        for (int crash = 0; crash <= 2; crash++) {
            String name = "crash-" + crash;
            var zombie = restore(name, List.of());
            checkpoint(zombie, 1, name, "a", "b", "c");
            var state = checkpoint(zombie, 2, name, "d");
            checkpoint(zombie, 3, name, "x");
            zombie.commitUpTo(crash);
            assertEquals(List.of(0, 3, 4).get(crash), values(name).size());
            var restored = restore(name, state);
            zombie.commitUpTo(2);
            checkpoint(restored, 3, name, "e");
            restored.commitUpTo(3);
            assertFails("another job", () -> zombie.commitUpTo(3));
            assertEquals(List.of("a", "b", "c", "d", "e"), values(name));
            assertEquals(0, restored.committer.pendingCount());
        }
    }

    @Test
    void aCrashBetweenTheStepsOfOneCheckpointCommitsEachRowOnce() throws IOException {
        var expected = new ArrayList<>(IntStream.range(0, 100_000).mapToObj(String::valueOf).toList());
        List.of("x", "y").forEach(letter -> expected.add(letter.repeat(9 << 20)));
        var buffer = new SinkBuffer(MillraceOptions.COMMIT_BYTES_MAX.defaultValue().getBytes());
        expected.forEach(value -> buffer.add(Mutation.append("steps", value.getBytes(UTF_8)), 0));
        // The last step fails until this stream exists.
        buffer.add(Mutation.append("late", new byte[0]), 0);
        var steps = buffer.drain();
        assertEquals(List.of(99_999, 2, 2), steps.stream().map(step -> step.getAppendsCount()).toList());
        var zombie = restore("steps", List.of());
        steps.forEach(step -> zombie.add(1, step));
        var state = zombie.snapshot();
        assertFails("unknown_stream", () -> zombie.commitUpTo(1));
        assertEquals(100_001, client.describeStream("steps").getNextOffset());
        client.createStream("late");
        restore("steps", state);
        restore("steps", state);
        zombie.commitUpTo(1);
        assertTrue(expected.equals(values("steps")));
        assertEquals(List.of(""), values("late"));
    }

    @Test
    void anInterruptedPublicationEndsWithoutAWholeCheckpoint() throws Exception {
        node.cli("stream", "create", "marked", "--columns", "n int");
        client.createTable("progress");
        var chunks = new ArrayList<Chunk>();
        for (String stream : List.of("marked", "missing", "marked")) {
            var request = TransactRequest.newBuilder().addAppends(event(stream, null, "{}")).build();
            chunks.add(
                    new Chunk("id" + chunks.size(), request.toByteArray(), Chunk.INLINE, List.of("marked")));
        }
        var options = settings("sink.commit-bytes-max=1");
        var all = new Backlog("progress", "m", "", chunks);
        var whole = List.of(all.through("id1"));
        assertFails("unknown_stream", () -> Publication.publish(client, options, whole, true));
        assertEquals(List.of("flink/m"), client.describeStream("marked").getUnfinishedWritersList());
        assertEquals(Optional.of("id1\nmarked\nflink/m"),
                client.run(tx -> tx.get("progress", "unfinished/m")));
        client.createStream("missing");
        Publication.publish(client, options, List.of(new Backlog("progress", "a", "", List.of()), all),
                false);
        assertEquals(List.of(), client.describeStream("marked").getUnfinishedWritersList());
        assertEquals(List.of(1, 1), List.of(values("marked").size(), values("missing").size()));
    }

    @Test
    void theSecondOfTwoNewJobsFails() throws IOException {
        var first = restore("shared", List.of());
        var second = restore("shared", List.of());
        checkpoint(first, 1, "shared", "a");
        checkpoint(second, 1, "shared", "b");
        first.commitUpTo(1);
        assertFails("another job", () -> second.commitUpTo(1));
        assertEquals(List.of("a"), values("shared"));
    }

    @Test
    void theLargestTransactionsFitTheNodesLimits() throws IOException {
        var buffer = new SinkBuffer(20 << 20);
        client.createTable("t");
        for (int n = 0; n < 100_000; n++) {
            buffer.add(Mutation.put("t", "%0190d".formatted(n).getBytes(UTF_8), new byte[10]), 0);
        }
        buffer.add(Mutation.put("t", new byte[10_231], new byte[0]), 0);
        buffer.add(Mutation.put("t", new byte[0], new byte[0]), 0);
        var committer = restore("largest", List.of());
        buffer.drain().forEach(request -> committer.add(1, request));
        committer.commitUpTo(1);
        assertEquals(100_002, client.describeStream("t").getNextOffset());
        assertFails("10231 bytes", () -> buffer.add(Mutation.delete("t", new byte[10_232]), 0));
        assertFails("sink.commit-bytes-max", () -> buffer.add(Mutation.append("s", new byte[20 << 20]), 0));
    }

    @Test
    void aParallelOperatorKeepsTheOrderOfARowOrTheJobFails() throws Exception {
        commit(IntStream.range(0, 1000).mapToObj(n -> event("changes", "k", "" + n)).toArray(Event[]::new));
        copyInParallel("ordered", records -> records);
        assertEquals(List.of("999"), values("ordered"));
        assertFails("call keyBy", () -> copyInParallel("spread", DataStream::rebalance));
        assertEquals(List.of(), values("spread"));
    }

    @Test
    void theInputsOfAUnionKeepTheirOwnOrder() throws Exception {
        var flink = localFlink();
        var parallel = flink.fromSequence(0, 99).map(n -> put("p" + n, n));
        var serial = flink.fromSequence(0, 99).setParallelism(1).map(n -> put("k", n)).setParallelism(1);
        var options = settings("addresses=" + node.address(), "sink.name=union");
        MillraceSink.write(parallel.union(serial), options);
        flink.execute();
        assertEquals(Optional.of("99"), client.run(tx -> tx.get("united", "k")));
    }

    private static Mutation put(String key, long value) {
        return Mutation.put("united", key.getBytes(UTF_8), Long.toString(value).getBytes(UTF_8));
    }

    private static StreamExecutionEnvironment localFlink() {
        return new StreamExecutionEnvironment(settings("execution.target=local",
                "execution.attached=true", "parallelism.default=4", "restart-strategy.type=none",
                "execution.checkpointing.interval=1s"));
    }

    private static void copyInParallel(String table, UnaryOperator<DataStream<LogRecord>> partition)
            throws Exception {
        var flink = localFlink();
        var options = settings(
                "addresses=" + node.address(), "streams=changes", "scan.bounded=true", "sink.name=" + table);
        var records = partition.apply(MillraceSource.records(flink, options));
        MillraceSink.write(records.map(row -> Mutation.put(table, row.key(), row.value())), options);
        flink.execute();
    }

    private static ManualSink restore(String name, List<byte[]> state) throws IOException {
        client.createStream(name);
        return new ManualSink(client, name, state);
    }

    private static List<byte[]> checkpoint(ManualSink committer, long id, String stream, String... values)
            throws IOException {
        // Two events fit a chunk.
        var buffer = new SinkBuffer(25);
        List.of(values).forEach(value -> buffer.add(Mutation.append(stream, value.getBytes(UTF_8)), 0));
        buffer.drain().forEach(request -> committer.add(id, request));
        return committer.snapshot();
    }
}
