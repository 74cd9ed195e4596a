package millrace.flink;

import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.TimeUnit;
import millrace.client.Client;
import millrace.v1.PullResponse;
import org.apache.flink.metrics.Gauge;

/** The offsets after a reader's last records. Reading it starts the next measurement, and never blocks. */
final class PendingRecords implements Gauge<Long> {
    private static final long PAUSE_MS = 2000;

    private final Client client;
    // A stream leaves once it is read to its end, so idle ones cost no requests.
    private final Map<String, Long> nextOffsets = new ConcurrentHashMap<>();
    private CompletableFuture<Void> measurement = CompletableFuture.completedFuture(null);
    private volatile long count;

    PendingRecords(Client client) {
        this.client = client;
    }

    void noteEmitted(PullResponse response) {
        var records = response.getRecordsList();
        for (int i = 0; i < records.size(); i++) {
            var record = records.get(i);
            if (i + 1 == records.size() || !records.get(i + 1).getStream().equals(record.getStream())) {
                nextOffsets.put(record.getStream(), record.getOffset() + 1);
            }
        }
    }

    /** A failed measurement keeps the last value. */
    @Override
    public synchronized Long getValue() {
        if (measurement.isDone()) {
            measurement = CompletableFuture.runAsync(this::measure, CompletableFuture.delayedExecutor(
                    PAUSE_MS, TimeUnit.MILLISECONDS, task -> new Thread(task, "millrace-lag").start()));
        }
        return count;
    }

    private void measure() {
        long sum = 0;
        for (var next : nextOffsets.entrySet()) {
            long pending = Lookups.describe(client, next.getKey())
                    .map(stream -> stream.getNextOffset() - next.getValue()).orElse(0L);
            if (pending > 0) {
                sum += pending;
            } else {
                nextOffsets.remove(next.getKey(), next.getValue());
            }
        }
        count = sum;
    }
}
