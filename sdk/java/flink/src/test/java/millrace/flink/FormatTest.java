package millrace.flink;

import static java.nio.charset.StandardCharsets.UTF_8;
import static org.junit.jupiter.api.Assertions.assertEquals;

import java.io.IOException;
import java.lang.reflect.InvocationHandler;
import java.lang.reflect.Proxy;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.HexFormat;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.Set;
import java.util.UUID;
import java.util.stream.LongStream;
import java.util.stream.Stream;
import millrace.flink.LogRecord.Op;
import millrace.v1.DescribeStreamResponse;
import millrace.v1.PullRequest;
import org.apache.flink.api.common.functions.DefaultOpenContext;
import org.apache.flink.api.common.functions.RichFunction;
import org.apache.flink.api.common.functions.RuntimeContext;
import org.apache.flink.api.common.functions.util.ListCollector;
import org.apache.flink.api.common.state.StateDescriptor;
import org.apache.flink.api.java.tuple.Tuple2;
import org.apache.flink.table.data.RowData;
import org.apache.flink.table.types.logical.IntType;
import org.apache.flink.table.types.logical.RowType;
import org.junit.jupiter.api.Test;

/** The bytes in users' savepoints. Never change them here: add a format, and keep reading the old one. */
class FormatTest extends ConnectorTestBase {
    private static final HexFormat HEX = HexFormat.of();

    @Test
    void positionFormat1IsFrozen() throws IOException {
        String frozen = "00000009" + "0a0161120162320174" + "0000000000000007" + "0000000000000008"
                + "0001610000000000000009" + "000162ffffffffffffffff" + "000163fffffffffffffffe";
        var request = PullRequest.newBuilder().addStreams("a").setPrefix("b").setResumeToken("t").build();
        var ids = Map.of("a", 9L, "b", Position.REMOVED_ID, "c", Position.REMOVED_UNREAD_ID);
        var position = new Position(request, 7, 8, ids);
        var serializer = new Position.Serializer();
        assertEquals(frozen, HEX.formatHex(serializer.serialize(position)));
        assertEquals(position, serializer.deserialize(1, HEX.parseHex(frozen)));
        assertFails("unknown format 2", () -> serializer.deserialize(2, HEX.parseHex(frozen)));
    }

    @Test
    void enumeratorFormatsAreFrozen() throws IOException {
        var serializer = new PullSource(null).getEnumeratorCheckpointSerializer();
        assertEquals(new ScanState(-1, Map.of()), serializer.deserialize(1, new byte[0]));
        assertEquals(new ScanState(7, Map.of()), serializer.deserialize(2, HEX.parseHex("0000000000000007")));
        assertEquals(new ScanState(7, Map.of()),
                serializer.deserialize(3, HEX.parseHex("000000000000000700016100000002")));
        var state = new ScanState(7, Map.of("a", new UUID(1, 2)));
        assertEquals("0000000000000007" + "000161" + "00000000000000010000000000000002",
                HEX.formatHex(serializer.serialize(state)));
        assertEquals(new ScanState(7, Map.of()), serializer.deserialize(4, serializer.serialize(state)));
        assertEquals(new ScanState(7, Map.of()), serializer.deserialize(5, serializer.serialize(state)));
        assertEquals(state, serializer.deserialize(6, serializer.serialize(state)));
        assertFails("unknown format 7", () -> serializer.deserialize(7, serializer.serialize(state)));
    }

    @Test
    void committableFormat1IsFrozen() throws IOException {
        String frozen = "0000000000000009" + "000162" + "00000000" + "0000000000000007" + "00000001000174";
        var prepared = new Prepared(List.of(new Chunk("b", new byte[0], 7, List.of("t"))), 9);
        var serializer = new Prepared.Serializer();
        assertEquals(1, serializer.getVersion());
        assertEquals(frozen, HEX.formatHex(serializer.serialize(prepared)));
        var read = serializer.deserialize(1, HEX.parseHex(frozen));
        assertEquals(frozen, HEX.formatHex(serializer.serialize(read)));
        assertFails("unknown format 2", () -> serializer.deserialize(2, HEX.parseHex(frozen)));
    }

    @Test
    void sinkFormatsAndTheProgressRowAreFrozen() throws IOException {
        String request = "22090a017412016b1a0176" + "22080a01741201642001" + "7a060a0173120165";
        client.createTable("t");
        client.createStream("s");
        var first = Stream.of("01", "", "6964", request).map(HEX::parseHex).toList();
        var committer = new ManualSink(client, "name", first).committer;
        assertEquals(List.of("e"), values("s"));
        assertEquals(Optional.of("v"), client.run(tx -> tx.get("t", "k")));
        assertEquals(Optional.of("id"), client.run(tx -> tx.get("progress", "name")));

        var buffer = new SinkBuffer(100);
        buffer.add(Mutation.put("t", bytes("k"), bytes("v")), 0);
        buffer.add(Mutation.delete("t", bytes("d")), 0);
        buffer.add(Mutation.append("s", bytes("e")), 0);
        var inline = new Chunk("a", buffer.drain().get(0).build().toByteArray(), Chunk.INLINE, List.of());
        committer.add(1, new Prepared(List.of(inline, new Chunk("b", new byte[0], 7, List.of("t"))), 0));
        var second = List.of("02", "6964", "000161" + "0000001d" + request + "ffffffffffffffff" + "00000000",
                "000162" + "00000000" + "0000000000000007" + "00000001" + "000174");
        assertEquals(second, committer.snapshot().stream().map(HEX::formatHex).toList());
        var restored = new ManualSink(client, "name", committer.snapshot().subList(0, 2)).committer;
        restored.recover(second.stream().map(HEX::parseHex).toList());
        assertEquals(second, restored.snapshot().stream().map(HEX::formatHex).toList());
        assertFails("unknown format 3", () -> committer.recover(List.of(new byte[] {3})));
    }

    @Test
    void rowFormat1IsFrozen() throws Exception {
        String digest = "o8AY8mtkvxSCsLM6kohMzpKIWZj/9ACOfh8d2832C9c=";
        Map<String, Object> frozen = Map.of(
                "header", "0100",
                "rows/ka", "010201016101760304",
                "rows/o1", "01020000016503",
                "rows/c" + digest + "1", "010200001a7b2262223a223c222c2261223a312e302c2263223a6e756c6c7d03",
                "copies/" + digest, 1L,
                "last-deleted", "0102010162017703");
        var state = new HashMap<String, Object>();
        fold(state, record(Op.PUT, "a", "v", "", 4L));
        fold(state, record(Op.APPEND, "", "e", "", null));
        fold(state, record(Op.APPEND, "", "{'b':'<','a':1.0,'c':null}", "I", null));
        fold(state, record(Op.PUT, "b", "w", "", null));
        fold(state, record(Op.DELETE, "b", "", "", null));
        assertEquals(frozen, state);
        for (String key : List.of("rows/ka", "rows/o1")) {
            var row = StoredRow.decode("s", HEX.parseHex((String) frozen.get(key)));
            assertEquals(frozen.get(key), HEX.formatHex(StoredRow.encode(row)));
        }
        state.put("header", "0200");
        assertFails("unknown format 2", () -> fold(state, record(Op.DELETE, "a", "", "", null)));
    }

    @Test
    void withheldRowsAreFrozen() throws Exception {
        var state = new HashMap<String, Object>();
        var decoder = new RowDecoder(RowType.of(new IntType()));
        var changelog = new TypedChangelog(new FoldRows(List.of(), false), decoder, 2);
        open(changelog, state);
        var out = new ArrayList<RowData>();
        changelog.flatMap(Tuple2.of(0L, record(Op.PUT, "a", "[]", "", null)), new ListCollector<>(out));
        assertEquals(Map.of("header", "0100", "rows/ka", "0102010161025b5d03",
                "withheld/1", "record 1 of s: its row is not a JSON object"), state);
        changelog.flatMap(Tuple2.of(0L, record(Op.DELETE, "a", "", "", null)), new ListCollector<>(out));
        assertEquals(Set.of("header", "last-deleted"), state.keySet());
        assertEquals(List.of(), out);
    }

    @Test
    void bucketNumbersAreFrozen() {
        assertEquals(List.of(3142L), buckets(true, record(Op.PUT, "[1]", "", "", null)));
        assertEquals(List.of(3170L), buckets(true, record(Op.DELETE, "['Zürich']", "", "", null)));
        assertEquals(LongStream.range(3072, 4096).boxed().toList(),
                buckets(true, record(Op.APPEND, "", "{}", "T", null)));
        assertEquals(List.of(3072L), buckets(false, record(Op.PUT, "[1]", "", "", null)));
    }

    private static List<Long> buckets(boolean isTyped, LogRecord record) {
        var table = DescribeStreamResponse.newBuilder();
        table.getStreamBuilder().setId(3).setIsTable(true);
        table.getSchemaBuilder().setIsTyped(isTyped);
        var out = new ArrayList<Tuple2<Long, LogRecord>>();
        new AssignBuckets(new TablePlan(0, Map.of("s", table.build()), List.of()))
                .flatMap(record, new ListCollector<>(out));
        return out.stream().map(bucketed -> bucketed.f0).toList();
    }

    private static LogRecord record(Op op, String key, String value, String action, Long eventTimeUs) {
        var headers = Map.of("action", bytes(action));
        return new LogRecord("s", 1, 2, op, bytes(key), bytes(value), headers, 3, eventTimeUs);
    }

    private static void fold(Map<String, Object> state, LogRecord record) throws Exception {
        var fold = new FoldRows(List.of(), false);
        open(fold, state);
        fold.flatMap(record, new ListCollector<>(new ArrayList<>()));
    }

    private static void open(RichFunction function, Map<String, Object> state) throws Exception {
        function.setRuntimeContext(proxy(RuntimeContext.class, (self, method, arguments) -> proxy(
                method.getReturnType(), stateIn(state, ((StateDescriptor<?, ?>) arguments[0]).getName()))));
        function.open(DefaultOpenContext.INSTANCE);
    }

    /** A value state under NAME, or a map state under NAME/KEY, with bytes in hexadecimal. */
    private static InvocationHandler stateIn(Map<String, Object> all, String name) {
        return (self, method, arguments) -> {
            boolean isValue = List.of("value", "update").contains(method.getName());
            String key = isValue ? name : name + "/" + arguments[0];
            Object last = arguments == null ? null : arguments[arguments.length - 1];
            return switch (method.getName()) {
                case "value", "get" -> all.get(key) instanceof String hex ? HEX.parseHex(hex) : all.get(key);
                case "update", "put" -> all.put(key, last instanceof byte[] raw ? HEX.formatHex(raw) : last);
                case "contains" -> all.containsKey(key);
                case "remove" -> all.remove(key);
                default -> throw new UnsupportedOperationException(method.getName());
            };
        };
    }

    private static <T> T proxy(Class<T> type, InvocationHandler handler) {
        return type.cast(Proxy.newProxyInstance(type.getClassLoader(), new Class<?>[] {type}, handler));
    }

    private static byte[] bytes(String text) {
        return text.replace('\'', '"').getBytes(UTF_8);
    }
}
