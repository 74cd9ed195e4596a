package millrace.flink;

import java.util.ArrayList;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.runtime.minicluster.MiniCluster;
import org.apache.flink.runtime.minicluster.MiniClusterConfiguration;
import org.apache.flink.table.api.TableDescriptor;
import org.apache.flink.table.api.TableEnvironment;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.BeforeAll;

/** A Flink cluster for each test class. */
abstract class SqlTestBase extends ConnectorTestBase {
    private static MiniCluster cluster;

    @BeforeAll
    static void startFlink() throws Exception {
        var loopback = settings("rest.address=127.0.0.1", "rest.bind-address=127.0.0.1", "rest.bind-port=0",
                "jobmanager.bind-host=127.0.0.1", "taskmanager.bind-host=127.0.0.1");
        var options = new MiniClusterConfiguration.Builder().setConfiguration(loopback);
        cluster = new MiniCluster(options.setNumSlotsPerTaskManager(4).build());
        cluster.start();
    }

    @AfterAll
    static void stopFlink() throws Exception {
        cluster.close();
    }

    static TableEnvironment flink(String... settings) {
        return TableEnvironment.create(job(settings));
    }

    static <T extends TableEnvironment> T withCatalog(T flink) {
        flink.executeSql("CREATE CATALOG c WITH ('type' = 'millrace', 'addresses' = '" + node.address()
                + "')");
        flink.useCatalog("c");
        return flink;
    }

    static Configuration job(String... settings) {
        var all = settings("parallelism.default=2", "execution.checkpointing.interval=100ms",
                "restart-strategy.type=none", "pipeline.generic-types=false", "execution.target=remote",
                "execution.attached=true", "rest.address=127.0.0.1",
                "rest.port=" + cluster.getRestAddress().join().getPort());
        all.addAll(settings(settings));
        return all;
    }

    /** For jobs that fail: cancelling Flink's collecting sink before it opens kills the task manager. */
    static void discard(TableEnvironment flink, String from) throws Exception {
        var sink = TableDescriptor.forConnector("blackhole").build();
        flink.sqlQuery("SELECT * FROM " + from).executeInsert(sink).await();
    }

    static String select(TableEnvironment flink, String from) {
        var rows = new ArrayList<String>();
        flink.executeSql("SELECT * FROM " + from).collect().forEachRemaining(row -> rows.add(row.toString()));
        return String.join(" ", rows);
    }
}
