package millrace.flink;

import static org.junit.jupiter.api.Assertions.assertTrue;
import static org.junit.jupiter.api.Assumptions.assumeTrue;

import java.nio.file.Path;
import org.apache.flink.core.execution.JobClient;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Tag;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;

/** A state's TTL does not apply to rows that can still change. An order's n is the key of its price. */
class StateTtlTest extends SqlTestBase {
    private static final String REFUSING = "target /*+ OPTIONS('sink.refuse-stale-rows' = 'true') */";
    private static final String ACCEPTING = "target /*+ OPTIONS('sink.refuse-stale-rows' = 'false') */";
    private static final String JOINED_SUM = "0, SUM(p.n) FROM orders o JOIN prices p ON o.n = p.k";
    private static final String MINI_BATCH = "table.exec.mini-batch.enabled=true "
            + "table.exec.mini-batch.size=10 table.exec.mini-batch.allow-latency=10ms";

    @TempDir
    Path directory;

    @BeforeEach
    void createTables() {
        recreate("orders", "prices", "target");
        client.transact(put("prices", 1, 100).mergeFrom(put("prices", 2, 5).build()).build());
        client.transact(put("orders", 1, 1).mergeFrom(put("orders", 2, 1).build()).build());
    }

    @Test
    void aJoinAndASumAreExactByDefault() throws Exception {
        expectChange(run("target", JOINED_SUM, ""), "0=200", "0=105");
    }

    @Tag("full")
    @ParameterizedTest
    @CsvSource(delimiter = '|', value = {
        JOINED_SUM + "| 0=200 | 0=105 |" + MINI_BATCH,
        JOINED_SUM + "| 0=200 | 0=105 | state.backend.type=rocksdb",
        JOINED_SUM + "| 0=200 | 0=105 | table.exec.source.cdc-events-duplicate=true",
        JOINED_SUM + " JOIN prices q ON o.n = q.k | 0=200 | 0=105 | table.optimizer.multi-join.enabled=true",
        "0, CAST(COUNT(DISTINCT n) AS INT) FROM orders | 0=1 | 0=2 |",
        "0, CAST(COUNT(DISTINCT n) AS INT) FROM orders | 0=1 | 0=2 |" + MINI_BATCH
            + " table.optimizer.distinct-agg.split.enabled=true",
        "0, MIN(k) FROM orders | 0=1 | 0=2 |" + MINI_BATCH + " table.optimizer.agg-phase-strategy=ONE_PHASE",
        "* FROM orders ORDER BY k LIMIT 1 | 1=1 | 2=1 |",
        "* FROM prices WHERE k IN (SELECT n FROM orders) | 1=100 | 1=100 2=5 |",
        "n, n FROM orders | 1=1 | 1=1 2=2 |",
        "n, n FROM orders | 1=1 | 1=1 2=2 | table.exec.sink.upsert-materialize-strategy.type=VALUE",
        "0, SUM(p.n) FROM timed_orders o JOIN timed_prices FOR SYSTEM_TIME AS OF o.t p ON o.n = p.k"
            + "| 0=200 | 0=105 |",
        "o.n, p.n * o.c FROM (SELECT n, CAST(COUNT(*) AS INT) c, PROCTIME() t FROM orders GROUP BY n) o "
            + "JOIN prices FOR SYSTEM_TIME AS OF o.t p ON o.n = p.k | 1=200 | 1=100 2=5 |",
    })
    void eachOperatorKeepsItsRows(String query, String before, String after, String settings)
            throws Exception {
        expectChange(run(REFUSING, query, settings == null ? "" : settings), before, after);
    }

    @ParameterizedTest
    @CsvSource(delimiter = '|', value = {
        "0, SUM(n) FROM changes | 0=2 | 0=3",
        "0, SUM(p.n) FROM changes o JOIN prices p ON o.n = p.k | 0=200 | 0=105",
        "0, SUM(p.n) FROM changes o JOIN prices FOR SYSTEM_TIME AS OF o.t p ON o.n = p.k | 0=200 | 0=105",
    })
    void theChangesOfAnotherConnectorAreExactByDefault(String query, String before, String after)
            throws Exception {
        var flink = withChanges("table.exec.state.ttl=2ms", "pipeline.operator-chaining.enabled=false");
        expectChange(start(flink, "target SELECT " + query), before, after);
    }

    @Test
    void aRunningTotalKeepsItsRows() throws Exception {
        assumeTrue(IS_FLINK_2);
        expectChange(run(REFUSING, "k, SUM(n) OVER (ORDER BY k) FROM orders", ""), "1=1 2=2", "2=1 3=3");
    }

    @ParameterizedTest
    @CsvSource({"1h, 0=6", "2ms, 0=5"})
    void aResultOfEventsLastsAsLongAsTheirState(String ttl, String after) throws Exception {
        var flink = catalog("table.exec.state.ttl=2ms", "table.exec.sink.upsert-materialize=NONE");
        flink.executeSql("CREATE TEMPORARY TABLE events WITH ('scan.insert-only' = '*') LIKE orders");
        var job = start(flink, "target SELECT 0, SUM(n) FROM (SELECT /*+ STATE_TTL('e' = '" + ttl
                + "') */ k / 2, MAX(n) n FROM (SELECT k + 0 k, n FROM events WHERE k > 1) e GROUP BY k / 2)");
        awaitRows("target", "0=1", job);
        client.transact(put("orders", 4, 5).build());
        awaitRows("target", after, job);
        job.cancel().get();
    }

    @Tag("full")
    @Test
    void aSavepointWhoseRowsExpireIsRestored() throws Throwable {
        String log = logOf(() -> {
            var job = run(ACCEPTING, JOINED_SUM, "table.exec.state.ttl=1h");
            awaitRows("target", "0=200", job);
            expectChange(run("target", JOINED_SUM, stop(job, directory)), "0=200", "0=105");
        });
        assertTrue(log.contains("forgets them after its state's TTL"), log);
    }

    /** The checkpoint that commits the first result takes longer than the TTL. */
    private static void expectChange(JobClient job, String before, String after) throws Exception {
        awaitRows("target", before, job);
        client.transact(delete("orders", 1).mergeFrom(put("orders", 3, 2).build()).build());
        awaitRows("target", after, job);
        job.cancel().get();
    }

    private static JobClient run(String target, String query, String settings) {
        var flink = catalog(("table.exec.state.ttl=2ms " + settings).split(" "));
        declareTimed(flink, "orders", "prices");
        return start(flink, target + " SELECT " + query);
    }
}
