package millrace.flink;

import org.junit.jupiter.api.Test;

/** A job without state that starts at its cursors gets the rows that its tables had there. */
class CursorStartTest extends SqlTestBase {
    private static final String TOTALS = "totals /*+ OPTIONS('sink.name' = '%s') */ SELECT MOD(k, 2), SUM(n) "
            + "FROM sales /*+ OPTIONS('scan.consumer' = 'sums', 'scan.start' = '%s') */ GROUP BY MOD(k, 2)";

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
