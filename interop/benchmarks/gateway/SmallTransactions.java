import java.util.Map;
import java.util.concurrent.atomic.AtomicLong;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.ByteArraySerializer;

/**
 * Prints commits per second after a warm-up of equal length, and all commits.
 * Arguments: BOOTSTRAP TOPIC PRODUCERS SECONDS.
 */
class SmallTransactions {
    static final AtomicLong COMMITS = new AtomicLong();

    public static void main(String[] arguments) throws InterruptedException {
        Thread.setDefaultUncaughtExceptionHandler((thread, error) -> {
            error.printStackTrace();
            System.exit(1);
        });
        for (int index = 0; index < Integer.parseInt(arguments[2]); index++) {
            String id = arguments[1] + "-" + index;
            new Thread(() -> produce(arguments[0], arguments[1], id)).start();
        }
        while (COMMITS.get() == 0) {
            Thread.sleep(10);
        }
        long millis = 1000 * Long.parseLong(arguments[3]);
        Thread.sleep(millis);
        long before = COMMITS.get(), started = System.nanoTime();
        Thread.sleep(millis);
        long total = COMMITS.get();
        System.out.println((total - before) * 1e9 / (System.nanoTime() - started) + " " + total);
        System.exit(0);
    }

    static void produce(String bootstrap, String topic, String id) {
        Map<String, Object> settings = Map.of(
            "bootstrap.servers", bootstrap, "transactional.id", id, "linger.ms", 0, "retry.backoff.ms", 1);
        var producer = new KafkaProducer<>(settings, new ByteArraySerializer(), new ByteArraySerializer());
        producer.initTransactions();
        while (true) {
            producer.beginTransaction();
            for (int partition = 0; partition < 2; partition++) {
                producer.send(new ProducerRecord<>(topic, partition, null, new byte[100]));
            }
            producer.commitTransaction();
            COMMITS.incrementAndGet();
        }
    }
}
