import java.nio.file.*;
import java.time.Duration;
import java.util.*;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.*;

/**
 * In each round, produces the lines of a file, consumes them, and prints the fields of compression.Round.
 * Then reads the first quarter of the rounds again, and prints the records a second.
 * Arguments: BOOTSTRAP TOPIC FILE SECONDS BROKER_PID [PRODUCER_SETTING=VALUE...].
 */
class CompressedJson {
    public static void main(String[] arguments) throws Exception {
        String topic = arguments[1];
        var values = Files.lines(Path.of(arguments[2])).map(String::getBytes).toList();
        var broker = ProcessHandle.of(Long.parseLong(arguments[4])).orElseThrow();
        var settings = new HashMap<String, Object>(Map.of("bootstrap.servers", arguments[0]));
        var consumer = new KafkaConsumer<>(settings, new ByteArrayDeserializer(), new ByteArrayDeserializer());
        Arrays.stream(arguments).skip(5).map(pair -> pair.split("=")).forEach(pair -> settings.put(pair[0], pair[1]));
        var producer = new KafkaProducer<>(settings, new ByteArraySerializer(), new ByteArraySerializer());
        var partition = new TopicPartition(topic, 0);
        consumer.assign(List.of(partition));
        consumer.seek(partition, 0);
        int rounds = 0;
        for (double first = now(); now() < first + Double.parseDouble(arguments[3]); rounds++) {
            double start = now(), startCpu = cpu(broker), startBytes = received(consumer);
            values.forEach(value -> producer.send(new ProducerRecord<>(topic, value)));
            producer.flush();
            double middle = now(), middleCpu = cpu(broker);
            if (consume(consumer, values, values.size()) != values.size()) {
                throw new AssertionError("more records were consumed than produced");
            }
            System.out.println(List.of(start - first, middle - start, now() - middle,
                middleCpu - startCpu, cpu(broker) - middleCpu, received(consumer) - startBytes));
        }
        consumer.seek(partition, 0);
        double start = now();
        System.out.println(consume(consumer, values, (long) rounds * values.size() / 4) / (now() - start));
    }

    /** Reads at least `count` records from the start of a round, and returns their number. */
    static long consume(KafkaConsumer<?, byte[]> consumer, List<byte[]> values, long count) {
        long read = 0;
        while (read < count) {
            for (var record : consumer.poll(Duration.ofSeconds(1))) {
                if (!Arrays.equals(record.value(), values.get((int) (read++ % values.size())))) {
                    throw new AssertionError("wrong value at offset " + record.offset());
                }
            }
        }
        return read;
    }

    static double now() {
        return System.nanoTime() / 1e9;
    }

    static double cpu(ProcessHandle process) {
        return process.info().totalCpuDuration().orElseThrow().toMillis() / 1e3;
    }

    static double received(KafkaConsumer<?, ?> consumer) {
        return (double) consumer.metrics().values().stream()
            .filter(metric -> metric.metricName().group().equals("consumer-metrics"))
            .filter(metric -> metric.metricName().name().equals("incoming-byte-total"))
            .findAny().orElseThrow().metricValue();
    }
}
