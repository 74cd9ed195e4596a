package millrace.flink;

import java.nio.file.Path;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;

/** Cursors keep the input of a job that is stopped, and the rows for one without state. */
class CursorStartTest extends SqlTestBase {
    private static final String TOTALS = "totals /*+ OPTIONS('sink.name' = '%s') */ SELECT MOD(k, 2), SUM(n) "
            + "FROM sales /*+ OPTIONS('scan.consumer' = 'sums', 'scan.start' = '%s') */ GROUP BY MOD(k, 2)";

    @Test
    void aJobWithoutAConsumerRestoresAfterACompaction(@TempDir Path directory) throws Exception {
        recreate("stock", "copied");
        client.transact(put("stock", 1, 10).build());
        var job = start(catalog(), "copied SELECT * FROM stock");
        awaitRows("copied", "1=10", job);
        String savepoint = stop(job, directory);

        client.transact(put("stock", 1, 11).build());
        node.cli("stream", "compact", "stock");
        job = start(catalog(savepoint), "copied SELECT * FROM stock");
        awaitRows("copied", "1=11", job);
        job.cancel().get();
        catalog().executeSql("DROP TABLE stock");
    }

    @Test
    void theSameQueryBringsItsTargetUpToDate() throws Exception {
        recreate("sales", "totals");
        client.transact(put("sales", 1, 10).mergeFrom(put("sales", 2, 20).build()).build());
        node.cli("stream", "compact", "sales");
        long version = client.transact(put("sales", 4, 1).build()).getVersion();
        var job = start(catalog(), TOTALS.formatted("first", "oldest"));
        awaitRows("totals", "0=21 1=10", job);
        while (client.describeStream("sales").getCursorsList().stream()
                .noneMatch(cursor -> cursor.getVersion() >= version)) {
            Thread.sleep(50);
        }
        job.cancel().get();

        client.transact(delete("sales", 1).mergeFrom(put("sales", 6, 300).build()).build());
        node.cli("stream", "compact", "sales");
        job = start(catalog(), TOTALS.formatted("second", "cursor"));
        awaitRows("totals", "0=321", job);
        job.cancel().get();
    }
}
