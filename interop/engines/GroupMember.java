import java.time.Duration;
import java.util.*;
import java.util.regex.Pattern;
import org.apache.kafka.clients.consumer.*;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.errors.*;
import org.apache.kafka.common.serialization.*;

/**
 * Prints each value when it is read, and again when its offset is committed. With a transactional id it also
 * copies the records to the topic that is named after the group.
 * Arguments: BOOTSTRAP GROUP PROTOCOL PATTERN [TRANSACTIONAL_ID].
 */
class GroupMember implements ConsumerRebalanceListener {
    // With a listener, the client gives up partitions only inside poll, never between a read and its commit.
    public void onPartitionsRevoked(Collection<TopicPartition> partitions) {}

    public void onPartitionsAssigned(Collection<TopicPartition> partitions) {}

    public static void main(String[] arguments) {
        var settings = new HashMap<String, Object>(Map.of(
            "bootstrap.servers", arguments[0], "group.id", arguments[1], "group.protocol", arguments[2],
            "enable.auto.commit", false, "auto.offset.reset", "earliest", "isolation.level", "read_committed"));
        boolean classic = arguments[2].equals("classic");
        if (classic) {
            settings.putAll(Map.of("session.timeout.ms", 10_000, "heartbeat.interval.ms", 500));
        }
        var consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer());
        if (classic) {
            consumer.subscribe(Pattern.compile(arguments[3]), new GroupMember());
        } else {
            consumer.subscribe(new SubscriptionPattern(arguments[3]), new GroupMember());
        }
        if (arguments.length > 4) {
            copy(consumer, arguments[0], arguments[1], arguments[4]);
        }
        while (true) {
            var records = read(consumer);
            try {
                consumer.commitSync(records.nextOffsets());
                print("committed", records);
            } catch (CommitFailedException | RebalanceInProgressException error) {
                System.out.println("refused: " + error);
            }
        }
    }

    static void copy(Consumer<String, String> consumer, String bootstrap, String topic, String id) {
        Map<String, Object> settings = Map.of("bootstrap.servers", bootstrap, "transactional.id", id);
        var producer = new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer());
        producer.initTransactions();
        for (int round = 1; ; round++) {
            var records = read(consumer);
            producer.beginTransaction();
            try {
                records.forEach(record -> producer.send(new ProducerRecord<>(topic, record.key(), record.value())));
                producer.sendOffsetsToTransaction(records.nextOffsets(), consumer.groupMetadata());
                producer.flush();
                // Every fifth transaction is aborted on purpose.
                if (round % 5 != 0) {
                    producer.commitTransaction();
                    print("committed", records);
                    continue;
                }
            } catch (CommitFailedException error) {
                System.out.println("refused: " + error);
            }
            producer.abortTransaction();
            for (var partition : records.partitions()) {
                if (consumer.assignment().contains(partition)) {
                    consumer.seek(partition, records.records(partition).get(0).offset());
                }
            }
        }
    }

    static ConsumerRecords<String, String> read(Consumer<String, String> consumer) {
        while (true) {
            var records = consumer.poll(Duration.ofSeconds(1));
            if (!records.isEmpty()) {
                print("read", records);
                return records;
            }
        }
    }

    static void print(String event, ConsumerRecords<String, String> records) {
        records.forEach(record -> System.out.println(event + " " + record.value()));
    }
}
