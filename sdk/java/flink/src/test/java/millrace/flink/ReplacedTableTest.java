package millrace.flink;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertNotEquals;
import static org.junit.jupiter.api.Assumptions.assumeTrue;

import java.nio.file.Path;
import org.apache.flink.configuration.CheckpointingOptions;
import org.apache.flink.streaming.api.environment.StreamExecutionEnvironment;
import org.apache.flink.table.api.bridge.java.StreamTableEnvironment;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;

/** CREATE OR REPLACE TABLE. Only Flink 2 can give its table a key. */
class ReplacedTableTest extends SqlTestBase {
    private static final String REPLACE = "CREATE OR REPLACE TABLE target ";
    private static final String KEYED = REPLACE + "(PRIMARY KEY (k) NOT ENFORCED) AS SELECT ";

    @BeforeEach
    void createTables() {
        recreate("orders", "target");
        client.transact(put("orders", 1, 10).mergeFrom(put("target", 7, 7).build()).build());
    }

    @ParameterizedTest
    @CsvSource(delimiter = '|', quoteCharacter = '"', value = {
        "AS SELECT n, COUNT(*) c FROM orders GROUP BY n | doesn't support consuming |",
        "AS SELECT ARRAY[1] a | needs a format |",
        "WITH ('format' = 'json') AS SELECT 1 a | stores only columns and a key |",
        "AS SELECT 1 a | needs streaming mode | execution.runtime-mode=batch",
        "AS SELECT 1 a | must be false | execution.checkpointing.unaligned.enabled=true",
        "AS SELECT * FROM target /*+ OPTIONS('scan.insert-only' = '*') */ | the query reads target |",
        "AS SELECT t.n FROM (SELECT 7 k, PROCTIME() p) o JOIN target FOR SYSTEM_TIME AS OF o.p t ON o.k = t.k"
            + "| the query reads target |",
    })
    void aRefusedStatementKeepsTheTable(String query, String error, String setting) {
        var flink = setting == null ? catalog() : catalog(setting);
        assertFails(error, () -> flink.executeSql(REPLACE + query));
        assertEquals("7=7", rows("target"));
        assertEquals("[k, n]", flink.from("target").getResolvedSchema().getColumnNames().toString());
        assertFails("already exist", () -> flink.executeSql("CREATE TABLE target AS SELECT 1 a"));
    }

    @Test
    void theTableIsRecognizedAtAnotherAddress() {
        String hint = "OPTIONS('scan.insert-only' = '*', 'addresses' = '%s')"
                .formatted(node.address().replace("127.0.0.1", "localhost"));
        assertFails("the query reads target",
                () -> catalog().executeSql(REPLACE + "AS SELECT * FROM target /*+ " + hint + " */"));
        assertEquals("7=7", rows("target"));
    }

    @Test
    void aKeyThatTheNodeWouldRefuseKeepsTheTable() {
        assumeTrue(IS_FLINK_2);
        assertFails("cannot be in the key", () -> catalog().executeSql(KEYED + "CAST(1 AS DOUBLE) k"));
        assertEquals("7=7", rows("target"));
    }

    @Test
    void aProgramMayEnableCheckpointsAndGiveTheRows() throws Exception {
        var settings = job();
        settings.removeConfig(CheckpointingOptions.CHECKPOINTING_INTERVAL);
        var job = new StreamExecutionEnvironment(settings);
        var flink = withCatalog(StreamTableEnvironment.create(job));
        assertFails("needs streaming mode", () -> flink.executeSql(REPLACE + "AS SELECT 'x' a"));
        job.enableCheckpointing(100);
        flink.createTemporaryView("letters", job.fromData("x"));
        flink.executeSql(REPLACE + "AS SELECT * FROM letters").await();
        assertEquals("+I[x]", select(catalog("execution.runtime-mode=batch"), "target"));
    }

    @Test
    void itsJobIsRestoredByAnInsert(@TempDir Path directory) throws Exception {
        assumeTrue(IS_FLINK_2);
        long replaced = client.describeStream("target").getStream().getId();
        var job = catalog().executeSql(KEYED + "* FROM orders").getJobClient().orElseThrow();
        assertNotEquals(replaced, client.describeStream("target").getStream().getId());
        awaitRows("target", "1=10", job);
        job = start(catalog(stop(job, directory)), "target SELECT * FROM orders");
        client.transact(put("orders", 2, 20).build());
        awaitRows("target", "1=10 2=20", job);
        job.cancel().get();
    }
}
