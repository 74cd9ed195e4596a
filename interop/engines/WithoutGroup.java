import java.time.Duration;
import java.util.*;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.StringDeserializer;

/** Prints each value of partition 0. Arguments: BOOTSTRAP TOPIC OFFSET. */
class WithoutGroup {
    public static void main(String[] arguments) {
        Map<String, Object> settings = Map.of("bootstrap.servers", arguments[0], "auto.offset.reset", "earliest");
        var consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer());
        var partition = new TopicPartition(arguments[1], 0);
        consumer.assign(List.of(partition));
        consumer.seek(partition, Long.parseLong(arguments[2]));
        while (true) {
            consumer.poll(Duration.ofSeconds(1)).forEach(record -> System.out.println("read " + record.value()));
        }
    }
}
