import java.util.Map;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.Serdes;
import org.apache.kafka.streams.KafkaStreams;
import org.apache.kafka.streams.StreamsBuilder;
import org.apache.kafka.streams.StreamsConfig;
import org.apache.kafka.streams.kstream.Materialized;
import org.apache.kafka.streams.processor.StateRestoreListener;

/** Writes a key's [count,sum] to `totals` for each record of `numbers`. Arguments: BOOTSTRAP STATE_DIR */
public class StreamsTotals implements StateRestoreListener {
    public static void main(String[] arguments) {
        var builder = new StreamsBuilder();
        builder.<String, String>stream("numbers")
                .repartition()
                .groupByKey()
                .aggregate(() -> "[0,0]", StreamsTotals::add, Materialized.as("totals"))
                .toStream()
                .to("totals");
        var settings = Map.of(
                "application.id", "streams",
                "bootstrap.servers", arguments[0],
                "state.dir", arguments[1],
                "processing.guarantee", "exactly_once_v2",
                "default.key.serde", Serdes.StringSerde.class,
                "default.value.serde", Serdes.StringSerde.class,
                // One result for each record.
                "statestore.cache.max.bytes", 0,
                // A restart need not wait for the old session to time out.
                "group.instance.id", "only",
                // The changelog is compacted during the check.
                "topic.segment.ms", "1000");
        var streams = new KafkaStreams(builder.build(), new StreamsConfig(settings));
        streams.setGlobalStateRestoreListener(new StreamsTotals());
        streams.start();
    }

    static String add(String key, String number, String totals) {
        var parts = totals.substring(1, totals.length() - 1).split(",");
        long count = Long.parseLong(parts[0]), sum = Long.parseLong(parts[1]);
        return "[" + (count + 1) + "," + (sum + Long.parseLong(number)) + "]";
    }

    @Override
    public void onRestoreStart(TopicPartition partition, String store, long start, long end) {}

    @Override
    public void onBatchRestored(TopicPartition partition, String store, long end, long records) {}

    @Override
    public void onRestoreEnd(TopicPartition partition, String store, long records) {
        System.out.println("restored " + records + " records of " + partition);
    }
}
