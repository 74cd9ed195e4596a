package millrace.flink;

import static org.junit.jupiter.api.Assertions.assertDoesNotThrow;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertTrue;
import static org.junit.jupiter.api.Assumptions.assumeTrue;

import java.nio.file.Path;
import java.util.List;
import org.apache.flink.api.common.typeinfo.Types;
import org.apache.flink.streaming.api.environment.StreamExecutionEnvironment;
import org.apache.flink.table.api.Schema;
import org.apache.flink.table.api.bridge.java.StreamTableEnvironment;
import org.apache.flink.table.connector.ChangelogMode;
import org.apache.flink.types.Row;
import org.apache.flink.types.RowKind;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;
import org.junit.jupiter.params.provider.ValueSource;

/** A query that cannot retract its rows is refused on request. An order's n is the key of its price. */
class StaleRowsTest extends SqlTestBase {
    private static final String LOOKUP = " JOIN prices FOR SYSTEM_TIME AS OF o.t p ON o.n = p.k";
    private static final String TEMPORAL = " JOIN timed_prices FOR SYSTEM_TIME AS OF o.t p ON o.n = p.k";
    private static final String ASYNC = " JOIN tens FOR SYSTEM_TIME AS OF o.t p ON o.n = p.k";
    private static final String INSERTS = " /*+ OPTIONS('scan.insert-only' = '*') */";
    private static final String SUM = "0, SUM(n) FROM changes";
    private static final String LEFT = "o.k, p.n FROM live o LEFT" + LOOKUP;
    private static final String BY_PRICE = "COALESCE(p.n, 0) + o.k, o.k FROM live o LEFT" + LOOKUP;
    private static final String REFUSING = " /*+ OPTIONS('sink.refuse-stale-rows' = 'true') */ SELECT ";
    private static final String ACCEPTING = REFUSING.replace("true", "false");
    private static final String UNORDERED = "table.exec.async-lookup.output-mode=ALLOW_UNORDERED";
    private static final String KEY_ORDERED = "table.exec.async-lookup.key-ordered-enabled=";
    private static final String TTL = "table.exec.state.ttl=1h";
    private static final String KEYLESS = "o.k, p.n FROM changes o" + LOOKUP;

    @BeforeEach
    void createTables() {
        recreate("orders", "prices", "target");
        AsyncLookupSource.factor = 10;
        AsyncLookupSource.delayMs = 0;
        client.transact(put("prices", 1, 100).build());
        client.transact(put("orders", 1, 1).mergeFrom(put("orders", 2, 1).build()).build());
    }

    @ParameterizedTest
    @ValueSource(strings = {
        "o.k, p.n FROM live o" + LOOKUP,
        BY_PRICE,
        LEFT + " WHERE p.n IS NULL",
        "0, SUM(p.n) FROM live o LEFT" + LOOKUP,
        "* FROM prices UNION ALL SELECT " + LEFT,
        LEFT + " JOIN orders x ON x.k = p.n",
    })
    void aLookupInTheChainOfAnotherConnectorsSourceHasNoKey(String query) {
        String foreign = query.replace("FROM live", "FROM changes");
        assertTrue(storesMatches(query));
        assertDoesNotThrow(() -> plan(foreign, "pipeline.operator-chaining.enabled=false"));
        assertFails("has no keyed state", () -> plan(foreign));
    }

    @ParameterizedTest
    @ValueSource(strings = {
        "o.k, p.n FROM (SELECT *, PROCTIME() t FROM orders" + INSERTS + ") o" + LOOKUP,
        "o.k, p.n FROM timed_orders" + INSERTS + " o" + TEMPORAL,
        "o.k, p.n FROM (SELECT *, PROCTIME() t FROM events) o" + LOOKUP,
        LEFT,
    })
    void aJoinOfInsertsOrOneThatDeletesByKeyStoresNoMatches(String query) {
        assertFalse(storesMatches(query));
    }

    @ParameterizedTest
    @ValueSource(strings = {
        "o.k, p.n FROM timed_orders o" + TEMPORAL,
        "o.k, p.n FROM timed_orders o LEFT" + TEMPORAL,
        "o.n, p.n FROM (SELECT n, COUNT(*), window_time t FROM TABLE(TUMBLE(TABLE timed_orders, "
            + "DESCRIPTOR(t), INTERVAL '1' DAY)) GROUP BY n, window_start, window_end, window_time) o"
            + TEMPORAL,
        "o.k, q.n FROM live o LEFT" + LOOKUP + " LEFT JOIN prices FOR SYSTEM_TIME AS OF o.t q ON p.n = q.k",
        LEFT + " JOIN orders x ON x.k = o.k",
        "* FROM upserts",
        "* FROM upserts WHERE n > 100",
        "0, SUM(n) FROM upserts",
        "u.k, u.n + p.n FROM upserts u JOIN prices p ON u.k = p.k",
        "u.k, u.n + p.n FROM upserts u LEFT JOIN prices p ON u.k = p.k AND u.k < p.n",
    })
    void aQueryThatHasItsOldValuesIsAccepted(String query) {
        assertDoesNotThrow(() -> plan(query.replace("FROM live", "FROM changes")));
    }

    @Test
    void aQueryThatCannotRetractOnlyWarnsByDefault() throws Throwable {
        String log = logOf(() -> tables().explainSql("INSERT INTO target SELECT " + KEYLESS));
        assertTrue(log.contains("StaleRows - target could keep stale rows"), log);
        assertTrue(log.contains("WARNING: target could keep stale rows"), log);
    }

    @Test
    void theWarningShowsNoControlCharacters() throws Throwable {
        String query = KEYLESS + " AND CAST(p.n AS STRING) <> '\u001b[2J'";
        String log = logOf(() -> tables().explainSql("INSERT INTO target SELECT " + query));
        assertTrue(log.lines().anyMatch(line -> line.startsWith("WARNING") && line.contains("?[2J")), log);
    }

    @ParameterizedTest
    @ValueSource(strings = {
        "* FROM orders UNION ALL SELECT * FROM upserts",
        SUM,
        "o.k, p.n FROM changes o JOIN prices p ON o.k = p.k",
        "k, SUM(n) FROM events GROUP BY k",
        "0, SUM(n) FROM (SELECT k, MAX(n) n FROM events GROUP BY k)",
        "0, SUM(p.n) FROM events e JOIN prices p ON e.k = p.k",
        "e.k, p.n FROM events e LEFT JOIN prices p ON e.n = p.k",
        "0, SUM(n) FROM events e WHERE NOT EXISTS (SELECT * FROM prices p WHERE p.n = e.n)",
        "k, SUM(n) FROM (SELECT * FROM orders UNION ALL VALUES (1, 1)) GROUP BY k",
    })
    void stateThatStaysBoundedNeedsNoWarning(String query) throws Throwable {
        String log = logOf(() -> plan(query, TTL));
        assertFalse(log.contains("WARNING"), log);
    }

    @ParameterizedTest
    @ValueSource(strings = {
        "k, SUM(n) FROM (SELECT * FROM orders UNION ALL SELECT * FROM events) GROUP BY k",
        "e.k, p.k FROM events e LEFT JOIN prices p ON e.n = p.n",
        "0, SUM(n) FROM (SELECT * FROM events ORDER BY n LIMIT 3)",
        "0, SUM(n) FROM events WHERE n IN (SELECT MAX(n) FROM events GROUP BY k)",
    })
    void stateThatCanGrowWithTheEventsGetsAWarning(String query) throws Throwable {
        String log = logOf(() -> plan(query, TTL));
        assertTrue(log.contains("target's query can grow with its events"), log);
    }

    @Test
    void matchesThatCanGrowWithTheEventsGetTheWarningToo() throws Throwable {
        String query = "o.k, p.n FROM (SELECT *, PROCTIME() t FROM (SELECT * FROM events ORDER BY n LIMIT 3))"
                + " o" + LOOKUP;
        String log = logOf(() -> tables(TTL).explainSql("INSERT INTO target SELECT " + query));
        assertTrue(log.contains("LookupJoin ignores its state's TTL"), log);
    }

    @Test
    void aWindowThatFiresEarlyChangesItsRows() throws Throwable {
        String query = "0, SUM(n) FROM (SELECT SUM(n) n FROM (SELECT *, PROCTIME() t FROM events) "
                + "GROUP BY TUMBLE(t, INTERVAL '1' DAY))";
        assertFalse(logOf(() -> plan(query, TTL)).contains("WARNING"));
        String log = logOf(() -> plan(query, TTL, "table.exec.emit.early-fire.enabled=true",
                "table.exec.emit.early-fire.delay=1s"));
        assertTrue(log.contains("ignores its state's TTL"), log);
    }

    @ParameterizedTest
    @CsvSource({"JOIN, false", "LEFT JOIN, true"})
    void onlyAnInnerMultiJoinBoundsItsRows(String join, boolean warns) throws Throwable {
        assumeTrue(IS_FLINK_2);
        String query = "0, SUM(b.n + p.n) FROM events a %s events b ON a.k = b.k %<s prices p ON a.k = p.k";
        String log = logOf(() -> plan(query.formatted(join), TTL, "table.optimizer.multi-join.enabled=true"));
        assertEquals(warns, log.contains("ignores its state's TTL"), log);
    }

    @Test
    void twoSinksShareALookupWithFlinksOwnMatches() {
        var flink = tables(TTL, "table.optimizer.non-deterministic-update.strategy=TRY_RESOLVE");
        recreate("other");
        flink.executeSql("CREATE TEMPORARY VIEW joined AS SELECT o.k, p.n FROM live o" + LOOKUP);
        var both = flink.createStatementSet();
        for (String target : List.of("target", "other")) {
            both.addInsertSql("INSERT INTO " + target + REFUSING + "n, SUM(k) FROM joined GROUP BY n");
        }
        assertDoesNotThrow(() -> both.explain());
    }

    @Test
    void aSinkWithAFormatRefusesToo() {
        var flink = tables();
        flink.useCatalog("default_catalog");
        declareWithFormat(flink, "plain");
        flink.useCatalog("c");
        assertFails("has no keyed state",
                () -> start(flink, "default_catalog.default_database.plain" + REFUSING + KEYLESS));
    }

    @Test
    void aLeftJoinDeletesByKey() throws Exception {
        repriceAndDelete(LEFT, "1=100 2=100", "3=7");
    }

    @Test
    void anAsynchronousLookupIsRefusedOnlyIfItNeedsTheOldMatch() throws Exception {
        assertFails("has no keyed state", () -> plan("o.k, p.n FROM live o" + ASYNC));
        repriceAndDelete("o.k, p.n FROM live o LEFT" + ASYNC, "1=10 2=10", "3=10");
    }

    @ParameterizedTest
    @ValueSource(booleans = {false, true})
    void anAsynchronousLookupRetractsItsOldMatches(boolean isKeyOrdered, @TempDir Path directory)
            throws Exception {
        assumeTrue(IS_FLINK_2 || !isKeyOrdered);
        String insert = (isKeyOrdered ? "target" + REFUSING : "target SELECT ")
                + "0, SUM(p.n) FROM live o" + ASYNC;
        String order = KEY_ORDERED + isKeyOrdered;
        var job = start(tables(UNORDERED, order), insert);
        awaitRows("target", "0=20", job);
        AsyncLookupSource.factor = 7;
        client.transact(put("orders", 1, 2).mergeFrom(put("orders", 3, 1).build()).build());
        awaitRows("target", "0=31", job);
        String restore = stop(job, directory);

        AsyncLookupSource.factor = 0;
        client.transact(delete("orders", 1).mergeFrom(delete("orders", 2).build()).build());
        String parallelism = "parallelism.default=" + (isKeyOrdered ? 3 : 2);
        var restored = new StreamExecutionEnvironment(job(restore, parallelism));
        job = start(tables(restored, UNORDERED, order), insert);
        awaitRows("target", "0=7", job);
        job.cancel().get();
    }

    @Test
    void aKeyOrderedLookupRepeatsNoRowThatSpannedACheckpoint(@TempDir Path directory) throws Exception {
        assumeTrue(IS_FLINK_2);
        AsyncLookupSource.delayMs = 300;
        String insert = "target SELECT 0, SUM(o.n) FROM live o LEFT" + ASYNC;
        var job = start(tables(UNORDERED, KEY_ORDERED + true), insert);
        awaitRows("target", "0=2", job);
        // The changes of one key wait for each other.
        for (int number : new int[] {5, 6, 7, 1}) {
            client.transact(put("orders", 1, number).build());
        }
        client.transact(put("orders", 2, 11).build());
        awaitRows("target", "0=12", job);
        var restored = new StreamExecutionEnvironment(job(stop(job, directory)));
        client.transact(put("orders", 3, 100).build());
        job = start(tables(restored, UNORDERED, KEY_ORDERED + true), insert);
        awaitRows("target", "0=112", job);
        stop(job, directory);
        assertEquals("0=112", rows("target"));
    }

    @Test
    void aLookupAfterAnAsynchronousOneStoresItsMatchesWithoutAKey() throws Exception {
        String query = "o.k, q.n FROM live o LEFT" + ASYNC
                + " JOIN prices FOR SYSTEM_TIME AS OF o.t q ON o.n = q.k";
        assertFails("has no keyed state", () -> plan(query));
        var job = start(tables(), "target SELECT " + query);
        awaitRows("target", "1=100 2=100", job);
        client.transact(delete("prices", 1).build());
        client.transact(delete("orders", 1).build());
        awaitRows("target", "2=100", job);
        job.cancel().get();
    }

    @Test
    void aLookupWithFlinksOwnStateRetractsEachRowOfOneLookupKey() throws Exception {
        String setting = "table.optimizer.non-deterministic-update.strategy=TRY_RESOLVE";
        repriceAndDelete(BY_PRICE, "101=1 102=2", "10=3", setting);
    }

    @ParameterizedTest
    @ValueSource(strings = {
        "u.k, u.n FROM upserts u JOIN prices p ON u.k = p.k AND u.n > p.n",
        "p.k, u.n FROM prices p LEFT JOIN upserts u ON u.k = p.k",
        "u.k, u.n FROM prices p JOIN orders o ON o.k = p.k JOIN upserts u ON u.k = p.k AND u.n > p.n",
        "p.k, u.n FROM prices p JOIN orders o ON o.k = p.k LEFT JOIN upserts u ON u.k = p.k",
    })
    void onlyFlink2LacksTheOldRowsOfAnUpsertSource(String query) {
        String multiJoin = "table.optimizer.multi-join.enabled=" + query.contains("orders");
        if (IS_FLINK_2) {
            assertFails("that upsert source has none", () -> plan(query, multiJoin));
        } else {
            plan(query);
        }
    }

    @Test
    void aNewJobThatLacksThoseRowsIsRefusedByDefault() throws Throwable {
        assumeTrue(IS_FLINK_2);
        String insert = "INSERT INTO target SELECT p.k, u.n FROM prices p LEFT JOIN upserts u ON u.k = p.k";
        assertFails("that upsert source has none", () -> tables().explainSql(insert));
        String log = logOf(() -> tables("execution.state-recovery.path=file:///saved").explainSql(insert));
        assertTrue(log.contains("WARNING: target could keep stale rows"), log);
    }

    @Test
    void anUpsertSourceInAnotherBranchDoesNotKeepALookupFromStoring() throws Exception {
        var job = start(tables(), "target" + ACCEPTING + BY_PRICE
                + " UNION ALL SELECT -u.k, u.n FROM upserts u JOIN prices p ON u.k = p.k AND u.n > 10 * p.n");
        awaitRows("target", "101=1 102=2", job);
        client.transact(put("prices", 1, 70).build());
        client.transact(delete("orders", 1).build());
        awaitRows("target", "102=2", job);
        job.cancel().get();
    }

    @Test
    void aNormalizedUpsertSourceRetracts() throws Exception {
        start(tables("table.exec.source.cdc-events-duplicate=true"), "target" + REFUSING
                + "a.k, a.n FROM upserts a JOIN upserts b ON a.k = b.k AND a.n + b.n > 200")
                .getJobExecutionResult().get();
        assertEquals("2=120", rows("target"));
    }

    private static void repriceAndDelete(String query, String before, String after, String... settings)
            throws Exception {
        var job = start(tables(settings), "target" + REFUSING + query);
        awaitRows("target", before, job);
        client.transact(put("prices", 1, 7).build());
        client.transact(delete("orders", 1).mergeFrom(delete("orders", 2).build()).build());
        client.transact(put("orders", 3, 1).build());
        awaitRows("target", after, job);
        job.cancel().get();
    }

    private static void plan(String query, String... settings) {
        tables(settings).explainSql("INSERT INTO target" + REFUSING + query);
    }

    private static boolean storesMatches(String query) {
        var job = new StreamExecutionEnvironment(job());
        tables(job).createStatementSet().addInsertSql("INSERT INTO target" + REFUSING + query)
                .attachAsDataStream();
        return job.getTransformations().stream().flatMap(last -> last.getTransitivePredecessors().stream())
                .filter(step -> step.getName().contains("Join"))
                .anyMatch(join -> OutputFactory.of(join).matches != null);
    }

    private static StreamTableEnvironment tables(String... settings) {
        return tables(new StreamExecutionEnvironment(job()), settings);
    }

    private static StreamTableEnvironment tables(StreamExecutionEnvironment job, String... settings) {
        var flink = withCatalog(StreamTableEnvironment.create(job));
        flink.getConfig().addConfiguration(settings(settings));
        declareTimed(flink, "orders", "prices");
        flink.executeSql("CREATE TEMPORARY VIEW live AS SELECT *, PROCTIME() t FROM orders");
        flink.executeSql("""
                CREATE TEMPORARY TABLE events (k INT, n INT) WITH ('connector' = 'millrace',
                    'format' = 'json', 'streams' = 'orders', 'scan.insert-only' = 'orders',
                    'addresses' = '%s')""".formatted(node.address()));
        flink.executeSql("""
                CREATE TEMPORARY TABLE tens (k INT PRIMARY KEY NOT ENFORCED, n INT)
                WITH ('connector' = 'async-lookup')""");
        var upserts = job.fromData(Types.ROW_NAMED(new String[] {"k", "n"}, Types.INT, Types.INT),
                Row.of(1, 150), Row.ofKind(RowKind.UPDATE_AFTER, 1, 0), Row.of(2, 120));
        var schema = Schema.newBuilder().column("k", "INT NOT NULL").column("n", "INT").primaryKey("k");
        flink.createTemporaryView("upserts",
                flink.fromChangelogStream(upserts, schema.build(), ChangelogMode.upsert()));
        flink.createTemporaryView("changes", flink.fromChangelogStream(upserts,
                schema.columnByExpression("t", "PROCTIME()").build(), ChangelogMode.all()));
        return flink;
    }
}
