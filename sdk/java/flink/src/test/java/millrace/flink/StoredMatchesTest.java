package millrace.flink;

import static org.junit.jupiter.api.Assertions.assertTrue;
import static org.junit.jupiter.params.provider.Arguments.arguments;

import java.nio.file.Path;
import java.util.List;
import java.util.stream.IntStream;
import java.util.stream.Stream;
import millrace.v1.TransactRequest;
import org.apache.flink.core.execution.JobClient;
import org.apache.flink.table.api.TableEnvironment;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Tag;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.Arguments;
import org.junit.jupiter.params.provider.MethodSource;
import org.junit.jupiter.params.provider.ValueSource;

/** A lookup or temporal join retracts the rows that it emitted. An order's n is the key of its price. */
@Tag("full")
class StoredMatchesTest extends SqlTestBase {
    private static final String ON = " FOR SYSTEM_TIME AS OF o.t p ON o.n = p.k";
    private static final String LOOKUP = " FROM live o JOIN prices" + ON;
    private static final String LEFT_LOOKUP = " FROM live o LEFT JOIN prices" + ON;
    private static final String TEMPORAL = " FROM timed_orders o JOIN timed_prices" + ON;
    private static final String MERGED = " FROM merged o JOIN prices" + ON;
    private static final String UNCHAINED = "pipeline.operator-chaining.enabled=false";
    private static final String FORMATTED = "default_catalog.default_database.orders";
    private static final String REFUSING = "target /*+ OPTIONS('sink.refuse-stale-rows' = 'true') */";
    private static final String SUM = "0, SUM(p.n)";

    @TempDir
    Path directory;

    @BeforeEach
    void createTables() {
        recreate("orders", "prices", "target", "other");
        client.transact(put("prices", 1, 100).build());
        client.transact(put("orders", 1, 1).mergeFrom(put("orders", 2, 1).build()).build());
    }

    static Stream<Arguments> queries() {
        String byPrice = "COALESCE(p.n, 0) + o.k, o.k";
        String withTimes = "0, CAST(COUNT(DISTINCT CAST(o.t AS STRING)) * 1000 + SUM(p.n) AS INT)";
        String again = " JOIN timed_prices FOR SYSTEM_TIME AS OF o.t q ON p.n / p.n * o.n = q.k";
        return Stream.of(
                arguments("o.k, p.n" + LOOKUP, "1=100 2=100", "3=5"),
                arguments(byPrice + LEFT_LOOKUP, "101=1 102=2", "8=3"),
                arguments(SUM + LEFT_LOOKUP, "0=200", "0=5"),
                arguments("o.k, p.n" + LOOKUP + " AND p.n <> 7", "1=100 2=100", "3=5"),
                arguments("-k, n FROM prices UNION ALL SELECT o.k, p.n" + LEFT_LOOKUP,
                        "-1=100 1=100 2=100", "-2=5 3=5"),
                arguments("o.k, p.n + q.n" + LOOKUP + again.replace("timed_", ""), "1=200 2=200", "3=10"),
                arguments("o.n, p.n * o.c FROM (SELECT n, CAST(COUNT(*) AS INT) c, PROCTIME() t FROM orders "
                        + "GROUP BY n) o JOIN prices" + ON, "1=200", "2=5"),
                arguments("o.k, p.n FROM (SELECT *, RAND() r FROM live) o JOIN prices" + ON + " AND r < p.n",
                        "1=100 2=100", "3=5"),
                arguments("o.k, p.n" + MERGED, "1=100 2=100", "3=5"),
                arguments(SUM + MERGED, "0=200", "0=5"),
                arguments("/*+ LOOKUP('table' = 'p', 'shuffle' = 'true') */ o.k, p.n" + LOOKUP,
                        "1=100 2=100", "3=5"),
                arguments("o.k, p.n" + TEMPORAL, "1=100 2=100", "3=5"),
                arguments(byPrice + " FROM timed_orders o LEFT JOIN timed_prices" + ON, "101=1 102=2", "8=3"),
                arguments(SUM + TEMPORAL, "0=200", "0=5"),
                arguments("o.k, p.n FROM (SELECT k, n, window_time t FROM TABLE(TUMBLE(TABLE timed_orders, "
                        + "DESCRIPTOR(t), INTERVAL '0.001' SECOND))) o JOIN timed_prices" + ON,
                        "1=100 2=100", "3=5"),
                arguments(withTimes + TEMPORAL, "0=1200", "0=1005"),
                arguments("o.k, p.n + q.n" + TEMPORAL + again, "1=200 2=200", "3=10"));
    }

    @ParameterizedTest
    @MethodSource("queries")
    void aRowIsRetractedAfterItsMatchHasChanged(String query, String before, String after) throws Exception {
        var job = run(query);
        awaitRows("target", before, job);
        replaceAll();
        awaitRows("target", after, job);
        job.cancel().get();
    }

    @ParameterizedTest
    @ValueSource(strings = {LOOKUP, TEMPORAL})
    void aRowThatHadNoMatchRetractsNothing(String from) throws Exception {
        client.transact(put("orders", 3, 2).mergeFrom(put("orders", 4, 1).build()).build());
        var job = run(SUM + from);
        awaitRows("target", "0=300", job);
        commitApart(put("prices", 2, 5), put("orders", 3, 1));
        awaitRows("target", "0=400", job);
        job.cancel().get();
    }

    @ParameterizedTest
    @ValueSource(strings = {LOOKUP, TEMPORAL, MERGED})
    void matchesSurviveARescaledRestore(String from) throws Exception {
        var job = run("o.k, p.n" + from);
        awaitRows("target", "1=100 2=100", job);
        String restore = stop(job, directory);
        replaceAll();
        job = run("o.k, p.n" + from, restore, "parallelism.default=3");
        awaitRows("target", "3=5", job);
        job.cancel().get();
    }

    @Test
    void unchainedLookupsStoreTheirMatches() throws Exception {
        var job = run("o.k, p.n + q.n" + LOOKUP + " JOIN prices FOR SYSTEM_TIME AS OF o.t q ON o.n = q.k",
                UNCHAINED);
        awaitRows("target", "1=200 2=200", job);
        replaceAll();
        awaitRows("target", "3=10", job);
        job.cancel().get();
    }

    /** Without the materializer, an old row that overtook the next new one would delete it. */
    @Test
    void theChangesOfARowStayInOrderAfterAUnion() throws Exception {
        var prices = put("prices", 1, 100);
        var orders = put("orders", 1, 1);
        for (int key = 2; key <= 9; key++) {
            prices.mergeFrom(put("prices", key, 100).build());
            orders.mergeFrom(put("orders", key, 1).build());
        }
        commitApart(prices.mergeFrom(put("prices", 10, 5).build()), orders);
        var job = run("o.k, p.n" + MERGED, "table.exec.sink.upsert-materialize=NONE");
        awaitRows("target", "1=100 2=100 3=100 4=100 5=100 6=100 7=100 8=100 9=100", job);
        for (int price = 2; price <= 10; price++) {
            var all = TransactRequest.newBuilder();
            for (int key = 1; key <= 9; key++) {
                all.mergeFrom(put("orders", key, price).build());
            }
            client.transact(all.build());
        }
        awaitRows("target", "1=5 2=5 3=5 4=5 5=5 6=5 7=5 8=5 9=5", job);
        job.cancel().get();
    }

    @Test
    void aUnionGainsABranchIfTheRestoreMayDropItsMatches() throws Exception {
        recreate("more");
        var job = run("o.k, p.n" + MERGED);
        awaitRows("target", "1=100 2=100", job);
        String restore = stop(job, directory);
        client.transact(put("more", 4, 1).build());
        job = run("o.k, p.n FROM (SELECT *, PROCTIME() t FROM (SELECT * FROM orders UNION ALL "
                + "SELECT * FROM other UNION ALL SELECT * FROM more)) o JOIN prices" + ON, restore,
                "execution.state-recovery.ignore-unclaimed-state=true");
        awaitRows("target", "1=100 2=100 4=100", job);
        job.cancel().get();
    }

    @Test
    void twoSinksShareAJoinAndARestoreMaySwapThem() throws Exception {
        String[] inserts = {"other SELECT * FROM joined", "target SELECT 0, SUM(n) FROM joined"};
        var job = start(withJoinedView(), inserts);
        awaitRows("target", "0=200", job);
        awaitRows("other", "1=100 2=100", job);
        String restore = stop(job, directory);
        replaceAll();
        job = start(withJoinedView(restore), inserts[1], inserts[0]);
        awaitRows("target", "0=5", job);
        awaitRows("other", "3=5", job);
        job.cancel().get();
    }

    @ParameterizedTest
    @ValueSource(strings = {LOOKUP, MERGED})
    void aMatchLastsAsLongAsItsRow(String from) throws Exception {
        var job = run("o.k, p.n" + from, "table.exec.state.ttl=1ms",
                "table.exec.sink.upsert-materialize=NONE");
        awaitRows("target", "1=100 2=100", job);
        replaceAll();
        awaitRows("target", "3=5", job);
        job.cancel().get();
    }

    @Test
    void matchesWithATtlAreRetractedToo() throws Exception {
        var job = start(withChanges(UNCHAINED, "table.exec.state.ttl=1h",
                "table.exec.sink.upsert-materialize=NONE"),
                REFUSING + " SELECT o.k, p.n FROM changes o JOIN prices" + ON);
        awaitRows("target", "1=100 2=100", job);
        replaceAll();
        awaitRows("target", "3=5", job);
        job.cancel().get();
    }

    @Test
    void aRetractionWithoutAMatchIsReported() throws Throwable {
        commit(event("updates", null, "{'op':'u','before':{'k':1,'n':1},'after':{'k':2,'n':1}}"));
        var flink = withDebeziumTable("updates");
        String query = " SELECT o.k, p.n FROM updates o JOIN prices" + ON;
        String log = logOf(() -> {
            var job = start(flink, "other" + query);
            awaitRows("other", "2=100", job);
            job.cancel().get();
        });
        assertTrue(log.contains("not among the matches of other"), log);
        assertFails("not among the matches of target",
                () -> start(flink, REFUSING + query).getJobExecutionResult().get());
    }

    @Test
    void aRetractionWithoutAMatchFailsOnceAMatchHasChanged() throws Exception {
        client.transact(put("prices", 2, 5).build());
        commit(event("edits", null, "{'op':'c','after':{'k':1,'n':1}}"));
        var job = start(withDebeziumTable("edits"), "target SELECT o.k, p.n FROM edits o JOIN prices" + ON);
        awaitRows("target", "1=100", job);
        commit(event("edits", null, "{'op':'u','before':{'k':1,'n':1},'after':{'k':2,'n':1}}"));
        commit(event("edits", null, "{'op':'u','before':{'k':8,'n':2},'after':{'k':3,'n':2}}"));
        awaitRows("target", "2=100 3=5", job);

        client.transact(delete("prices", 1).build());
        commit(event("edits", null, "{'op':'d','before':{'k':2,'n':1}}"));
        awaitRows("target", "3=5", job);
        commit(event("edits", null, "{'op':'d','before':{'k':9,'n':2}}"));
        assertFails("not among the matches of target", () -> job.getJobExecutionResult().get());
    }

    /** Joining anew is right for both changes, because the target has the left side's key. */
    @Test
    void aChangeThatCannotLeaveAStaleRowDoesNotFailTheJob() throws Exception {
        client.transact(put("prices", 2, 5).mergeFrom(put("other", 0, 0).build()).build());
        commit(event("moves", null, "{'op':'c','after':{'k':1,'n':1}}"));
        commit(event("moves", null, "{'op':'c','after':{'k':2,'n':2}}"));
        var job = start(withDebeziumTable("moves", "table.exec.sink.upsert-materialize=NONE"),
                "target SELECT o.k, p.n + q.n FROM moves o JOIN prices" + ON
                        + " JOIN other FOR SYSTEM_TIME AS OF o.t q ON o.n - o.n = q.k");
        awaitRows("target", "1=100 2=5", job);
        client.transact(delete("prices", 1).mergeFrom(put("prices", 2, 6).build()).build());
        commit(event("moves", null, "{'op':'u','before':{'k':1,'n':1},'after':{'k':1,'n':2}}"));
        commit(event("moves", null, "{'op':'d','before':{'k':2,'n':2}}"));
        commit(event("moves", null, "{'op':'u','before':{'k':8,'n':2},'after':{'k':8,'n':2}}"));
        awaitRows("target", "1=6 8=6", job);
        job.cancel().get();
    }

    @Test
    void theMatchesOfOtherColumnsAreNotRestored() throws Exception {
        var job = run("o.k, p.n" + LOOKUP);
        awaitRows("target", "1=100 2=100", job);
        String restore = stop(job, directory);
        replaceAll();
        assertFails("cannot restore the matches",
                () -> run("o.k, p.k" + LOOKUP, restore).getJobExecutionResult().get());
    }

    /** A table with a format has one key in Flink's state, and the join reads only the orders' n. */
    @Test
    void aLookupTellsEqualRowsOfItsSourceApart() throws Exception {
        var job = run(SUM + " FROM (SELECT n, PROCTIME() t FROM " + FORMATTED + ") o JOIN prices" + ON);
        awaitRows("target", "0=200", job);
        orderAtPrice(3, 20, "0=220", job);
        orderAtPrice(4, 3, "0=223", job);
        client.transact(delete("orders", 3).build());
        awaitRows("target", "0=203", job);
        job.cancel().get();
    }

    @Test
    void otherEqualRowsKeepTheNewestLookups() throws Exception {
        var job = run(SUM + " FROM (SELECT a.n, PROCTIME() t FROM orders a JOIN other b ON a.n = b.k) o "
                + "JOIN prices" + ON);
        client.transact(put("other", 1, 0).build());
        awaitRows("target", "0=200", job);
        orderAtPrice(3, 20, "0=220", job);
        orderAtPrice(4, 3, "0=223", job);
        int order = 4;
        for (String rows : List.of("0=123", "0=23", "0=3", "")) {
            client.transact(delete("orders", order--).build());
            awaitRows("target", rows, job);
        }
        job.cancel().get();
    }

    @Test
    void anEnvelopesOldRowHasTheTimeOfItsUpdate() throws Exception {
        var flink = catalog();
        declareTimed(flink, "prices");
        Thread.sleep(2);
        commit(event("envelopes", null, "{'op':'c','after':{'n':1}}"));
        flink.executeSql("""
                CREATE TEMPORARY TABLE envelopes (n INT, t TIMESTAMP_LTZ(3) METADATA FROM 'commit_time',
                    WATERMARK FOR t AS SOURCE_WATERMARK())
                WITH ('connector' = 'millrace', 'format' = 'debezium-json', 'streams' = 'envelopes',
                    'scan.idle-watermark-lag' = '100 ms', 'addresses' = '%s')""".formatted(node.address()));
        var job = start(flink, "target SELECT " + SUM + " FROM envelopes o JOIN timed_prices" + ON);
        awaitRows("target", "0=100", job);
        commitApart(put("prices", 1, 7));
        Thread.sleep(2);
        commit(event("envelopes", null, "{'op':'u','before':{'n':1},'after':{'n':1}}"));
        awaitRows("target", "0=7", job);
        job.cancel().get();
    }

    /** The first join may emit an update's new row before its old one. */
    @Test
    void aRowWithItsKeyIsNeverAmbiguous() throws Exception {
        var customers = put("other", 0, 0);
        IntStream.rangeClosed(1, 9).forEach(key -> customers.mergeFrom(put("other", key, 1).build()));
        commitApart(customers, put("orders", 1, 1), put("orders", 2, 1));
        var job = run("o.k, p.n FROM timed_orders o JOIN timed_other FOR SYSTEM_TIME AS OF o.t c "
                + "ON o.n = c.k JOIN timed_prices FOR SYSTEM_TIME AS OF o.t p ON c.n = p.k");
        awaitRows("target", "1=100 2=100", job);
        for (int customer = 2; customer <= 9; customer++) {
            commitApart(put("prices", 1, customer), put("orders", 1, customer));
        }
        awaitRows("target", "1=9 2=100", job);
        job.cancel().get();
    }

    @Test
    void aTemporalJoinDoesNotGuessWhichRowLeft() throws Exception {
        var job = run(SUM + TEMPORAL);
        orderAtPrice(3, 20, "0=220", job);
        client.transact(delete("orders", 3).build());
        assertFails("which of several equal left rows", () -> job.getJobExecutionResult().get());
    }

    @Test
    void commitTimesTellEqualRowsApart() throws Exception {
        var job = run(SUM + " FROM committed o JOIN timed_prices" + ON);
        orderAtPrice(3, 20, "0=220", job);
        client.transact(delete("orders", 3).build());
        awaitRows("target", "0=200", job);
        job.cancel().get();
    }

    private static JobClient run(String query, String... settings) {
        var flink = catalog(settings);
        flink.useCatalog("default_catalog");
        declareWithFormat(flink, "orders");
        flink.useCatalog("c");
        declareTimed(flink, "orders", "prices", "other");
        flink.executeSql("CREATE TEMPORARY VIEW live AS SELECT *, PROCTIME() t FROM orders");
        flink.executeSql("CREATE TEMPORARY VIEW merged AS SELECT *, PROCTIME() t "
                + "FROM (SELECT * FROM orders UNION ALL SELECT * FROM other)");
        flink.executeSql("""
                CREATE TEMPORARY TABLE committed (
                    t TIMESTAMP_LTZ(3) METADATA FROM 'commit_time', WATERMARK FOR t AS SOURCE_WATERMARK())
                WITH ('scan.idle-watermark-lag' = '100 ms') LIKE orders""");
        return start(flink, REFUSING + " SELECT " + query);
    }

    private static TableEnvironment withDebeziumTable(String name, String... settings) {
        var flink = catalog(settings);
        flink.executeSql("""
                CREATE TEMPORARY TABLE %s (k INT, n INT, t AS PROCTIME())
                WITH ('connector' = 'millrace', 'format' = 'debezium-json', 'streams' = '%<s',
                    'addresses' = '%s')""".formatted(name, node.address()));
        return flink;
    }

    private static TableEnvironment withJoinedView(String... settings) {
        var flink = catalog(settings);
        flink.executeSql("CREATE TEMPORARY VIEW joined AS SELECT o.k, p.n "
                + "FROM (SELECT *, PROCTIME() t FROM orders) o LEFT JOIN prices" + ON);
        return flink;
    }

    /** One order leaves after a change of its price, and the other after its deletion. */
    private static void replaceAll() throws InterruptedException {
        commitApart(put("prices", 1, 7), delete("orders", 1), delete("prices", 1), delete("orders", 2),
                put("prices", 2, 5), put("orders", 3, 2));
    }

    private static void orderAtPrice(int order, int price, String rows, JobClient job) throws Exception {
        commitApart(put("prices", 1, price), put("orders", order, 1));
        awaitRows("target", rows, job);
    }

    /** A temporal join tells commits apart by their milliseconds. */
    private static void commitApart(TransactRequest.Builder... requests) throws InterruptedException {
        for (var request : requests) {
            Thread.sleep(2);
            client.transact(request.build());
        }
    }
}
