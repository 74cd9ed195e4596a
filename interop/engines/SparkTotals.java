import org.apache.spark.sql.SparkSession;

/** Writes each key's [count,sum] over `numbers` to `totals`. Arguments: BOOTSTRAP CHECKPOINT_DIR */
public class SparkTotals {
    public static void main(String[] arguments) throws Exception {
        var spark = SparkSession.builder()
                // As in a cluster, a task gets four attempts.
                .master("local[2,4]")
                .config("spark.ui.enabled", false)
                .config("spark.log.level", "WARN")
                .config("spark.sql.shuffle.partitions", 2)
                .config("spark.sql.warehouse.dir", System.getProperty("java.io.tmpdir"))
                .getOrCreate();
        spark.readStream()
                .format("kafka")
                .option("kafka.bootstrap.servers", arguments[0])
                .option("subscribe", "numbers")
                .option("startingOffsets", "earliest")
                .load()
                .createTempView("numbers");
        var totals = "to_json(array(count(*), sum(bigint(string(value)))))";
        spark.sql("SELECT key, " + totals + " AS value FROM numbers GROUP BY key")
                .writeStream()
                .outputMode("update")
                .format("kafka")
                .option("kafka.bootstrap.servers", arguments[0])
                .option("topic", "totals")
                .option("checkpointLocation", arguments[1])
                .start()
                .awaitTermination();
    }
}
