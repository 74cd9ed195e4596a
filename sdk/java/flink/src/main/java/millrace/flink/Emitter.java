package millrace.flink;

import static millrace.flink.MillraceOptions.IDLE_LAG;

import java.time.Duration;
import java.util.Collection;
import java.util.HashMap;
import java.util.Map;
import java.util.concurrent.TimeUnit;
import millrace.client.Client;
import millrace.flink.Events.Fetched;
import millrace.v1.PullResponse;
import org.apache.flink.api.common.eventtime.Watermark;
import org.apache.flink.api.connector.source.ReaderOutput;
import org.apache.flink.api.connector.source.SourceOutput;
import org.apache.flink.metrics.groups.OperatorIOMetricGroup;
import org.apache.flink.metrics.groups.SourceReaderMetricGroup;
import org.apache.flink.runtime.execution.CancelTaskException;

/** Passes a reader's versions to Flink, with their timestamps, watermarks and metrics. */
final class Emitter {
    private static final long IDLE_NS = TimeUnit.MILLISECONDS.toNanos(900);

    private final Scan scan;
    private final OperatorIOMetricGroup metrics;
    private final PendingRecords pending;
    private final EarlierKeys earlierKeys;
    // Null unless the watermark of an idle source follows the clock.
    private final Duration idleLag;
    private final Map<String, SourceOutput<LogRecord>> outputs = new HashMap<>();
    private long watermarkMs = -1;
    private long version;
    private long commitTimeMs;
    private long activeNs = System.nanoTime();
    private volatile long lagMs;

    Emitter(Scan scan, Client client, SourceReaderMetricGroup metrics) {
        this.scan = scan;
        this.metrics = metrics.getIOMetricGroup();
        idleLag = scan.options().get(IDLE_LAG);
        metrics.gauge("currentFetchEventTimeLag", () -> lagMs);
        earlierKeys = new EarlierKeys(scan.plan());
        pending = new PendingRecords(client);
        metrics.setPendingRecordsGauge(pending);
    }

    void restore(Position position) {
        watermarkMs = Math.max(watermarkMs, position.watermarkMs());
    }

    long watermarkMs() {
        return watermarkMs;
    }

    Fetched report(long log, long fetched) {
        return new Fetched(log, fetched, version, commitTimeMs);
    }

    /** A partition's rows may lag another's, so each has its own watermark. */
    void open(Collection<String> streams, ReaderOutput<LogRecord> output) {
        if (scan.timestamps() == Scan.Timestamps.ROW && outputs.isEmpty()) {
            streams.forEach(stream -> outputs.put(stream, output.createOutputForSplit(stream)));
        }
    }

    void emit(PullResponse response, ReaderOutput<LogRecord> output) {
        earlierKeys.note(response);
        if (response.getRecordsCount() == 0) {
            return;
        }
        version = response.getVersion();
        commitTimeMs = response.getCommitTimeUs() / 1000;
        lagMs = System.currentTimeMillis() - commitTimeMs;
        metrics.getNumRecordsInCounter().inc(response.getRecordsCount());
        metrics.getNumBytesInCounter().inc(response.getSerializedSize());
        pending.noteEmitted(response);
        long timeMs = Math.max(commitTimeMs, watermarkMs + 1);
        for (var record : response.getRecordsList()) {
            // A large version can take minutes in a slow query.
            if (Thread.currentThread().isInterrupted()) {
                throw new CancelTaskException();
            } else if (earlierKeys.has(record.getStream())) {
                continue;
            }
            long timestamp = scan.timestamps() == Scan.Timestamps.OFFSET ? record.getOffset() : timeMs;
            var row = LogRecord.of(record, version, timeMs);
            outputs.getOrDefault(row.stream(), output).collect(row, timestamp);
        }
        activeNs = System.nanoTime();
    }

    /** Call it between versions, with the time of a commit that no later one precedes. */
    void advance(long otherTimeMs, ReaderOutput<LogRecord> output) {
        // The next version may commit in the same millisecond.
        raise(Math.max(commitTimeMs, otherTimeMs) - 1, output);
    }

    /** Call it when the streams are known to have no further records. */
    void noteIdle(ReaderOutput<LogRecord> output) {
        if (System.nanoTime() - activeNs < IDLE_NS) {
            return;
        } else if (idleLag != null) {
            raise(System.currentTimeMillis() - idleLag.toMillis(), output);
        } else if (scan.plan() == null) {
            // A table with a schema stays active, or a temporal join could overtake its next change.
            output.markIdle();
        }
    }

    private void raise(long nextMs, ReaderOutput<LogRecord> output) {
        if (nextMs > watermarkMs && scan.timestamps() == Scan.Timestamps.COMMIT_TIME) {
            watermarkMs = nextMs;
            activeNs = System.nanoTime();
            output.emitWatermark(new Watermark(nextMs));
        }
    }
}
