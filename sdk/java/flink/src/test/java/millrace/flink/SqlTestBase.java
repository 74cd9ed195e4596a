package millrace.flink;

import static com.google.protobuf.ByteString.copyFromUtf8;
import static java.util.stream.Collectors.joining;
import static org.junit.jupiter.api.Assertions.assertEquals;

import com.google.protobuf.ByteString;
import java.io.ByteArrayOutputStream;
import java.io.PrintStream;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import millrace.v1.PullRequest;
import millrace.v1.TransactRequest;
import millrace.v1.Write;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.core.execution.JobClient;
import org.apache.flink.core.execution.SavepointFormatType;
import org.apache.flink.runtime.minicluster.MiniCluster;
import org.apache.flink.runtime.minicluster.MiniClusterConfiguration;
import org.apache.flink.runtime.util.EnvironmentInformation;
import org.apache.flink.streaming.api.environment.StreamExecutionEnvironment;
import org.apache.flink.table.api.Schema;
import org.apache.flink.table.api.TableDescriptor;
import org.apache.flink.table.api.TableEnvironment;
import org.apache.flink.table.api.bridge.java.StreamTableEnvironment;
import org.apache.flink.table.connector.ChangelogMode;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.function.Executable;

/** A Flink cluster for each test class, and short ways to use tables with the columns k and n. */
abstract class SqlTestBase extends ConnectorTestBase {
    static final boolean IS_FLINK_2 = EnvironmentInformation.getVersion().startsWith("2.");
    // Only detects hangs.
    private static final int POLLS_MAX = 1200;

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

    /** With the view changes, which has the table orders as another connector's source would emit it. */
    static TableEnvironment withChanges(String... settings) {
        var job = new StreamExecutionEnvironment(job(settings));
        var flink = StreamTableEnvironment.create(job);
        declareWithFormat(flink, "orders");
        var changes = flink.toChangelogStream(flink.from("orders")).keyBy(row -> (Integer) row.getField("k"));
        var schema = Schema.newBuilder().columnByExpression("t", "PROCTIME()").build();
        withCatalog(flink).createTemporaryView("changes",
                flink.fromChangelogStream(changes, schema, ChangelogMode.all()));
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

    static JobClient start(TableEnvironment flink, String... inserts) {
        var all = flink.createStatementSet();
        List.of(inserts).forEach(insert -> all.addInsertSql("INSERT INTO " + insert));
        return all.execute().getJobClient().orElseThrow();
    }

    /** Takes a savepoint, and returns the setting that restores it. */
    static String stop(JobClient job, Path directory) throws Exception {
        return "execution.state-recovery.path="
                + job.stopWithSavepoint(false, directory.toString(), SavepointFormatType.CANONICAL).get();
    }

    static TransactRequest.Builder put(String table, int key, int number) {
        var row = Write.newBuilder().setTable(table).setKey(copyFromUtf8("[" + key + "]"))
                .setValue(copyFromUtf8("{\"k\":%d,\"n\":%d}".formatted(key, number)));
        return TransactRequest.newBuilder().addWrites(row);
    }

    static void create(TableEnvironment flink, String... names) {
        for (String name : names) {
            flink.executeSql("CREATE TABLE " + name + " (k INT PRIMARY KEY NOT ENFORCED, n INT)");
        }
    }

    static void recreate(String... names) {
        var flink = catalog();
        for (String name : names) {
            flink.executeSql("DROP TABLE IF EXISTS " + name);
            create(flink, name);
        }
    }

    /** What the connector logs during the action, also in the cluster. */
    static String logOf(Executable action) throws Throwable {
        var log = new ByteArrayOutputStream();
        var original = System.err;
        System.setErr(new PrintStream(log));
        try {
            action.execute();
        } finally {
            System.setErr(original);
        }
        return log.toString();
    }

    static TableEnvironment catalog(String... settings) {
        return withCatalog(flink(settings));
    }

    static TransactRequest.Builder delete(String table, int key) {
        var request = put(table, key, 0);
        request.getWritesBuilder(0).clearValue().setDelete(true);
        return request;
    }

    /** With the columns of {@link #create}. */
    static void declareWithFormat(TableEnvironment flink, String name) {
        flink.executeSql("""
                CREATE TABLE %s (k INT PRIMARY KEY NOT ENFORCED, n INT) WITH ('connector' = 'millrace',
                    'format' = 'json', 'key.format' = 'json', 'streams' = '%<s', 'sink.name' = '%<s',
                    'addresses' = '%s')""".formatted(name, node.address()));
    }

    /** Declares timed_NAME, with the time attribute t. */
    static void declareTimed(TableEnvironment flink, String... names) {
        for (String name : names) {
            flink.executeSql("""
                    CREATE TEMPORARY TABLE timed_%s (
                        t TIMESTAMP_LTZ(3) METADATA FROM 'change_time', WATERMARK FOR t AS SOURCE_WATERMARK())
                    WITH ('scan.idle-watermark-lag' = '100 ms') LIKE %<s""".formatted(name));
        }
    }

    static void awaitRows(String table, String expected, JobClient job) throws Exception {
        for (int left = POLLS_MAX; !rows(table).equals(expected); left--) {
            if (job.getJobStatus().get().isTerminalState()) {
                throw new AssertionError(job.getJobExecutionResult().get());
            }
            if (left == 0) {
                job.cancel().get();
                assertEquals(expected, rows(table), table);
            }
            Thread.sleep(50);
        }
    }

    /** The current rows, each as K=N. */
    static String rows(String table) {
        var rows = new HashMap<ByteString, String>();
        try (var pull = client.pull(PullRequest.newBuilder().addStreams(table).build())) {
            for (var version = pull.next(); version != null; version = pull.next()) {
                for (var row : version.getRecordsList()) {
                    if (row.getKey().isEmpty()) {
                        // A truncate.
                        rows.clear();
                    } else {
                        rows.put(row.getKey(), row.getValue().toStringUtf8());
                    }
                }
            }
        }
        return rows.values().stream().filter(row -> !row.isEmpty())
                .map(row -> row.replaceAll("\\{\"k\":(.*),\"n\":(.*)}", "$1=$2")).sorted()
                .collect(joining(" "));
    }
}
