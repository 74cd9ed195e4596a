package millrace.flink;

import static org.apache.flink.util.Preconditions.checkState;

import java.nio.ByteBuffer;
import millrace.flink.Events.Horizon;
import org.apache.flink.api.connector.source.Boundedness;
import org.apache.flink.api.connector.source.Source;
import org.apache.flink.api.connector.source.SourceReader;
import org.apache.flink.api.connector.source.SourceReaderContext;
import org.apache.flink.api.connector.source.SplitEnumerator;
import org.apache.flink.api.connector.source.SplitEnumeratorContext;
import org.apache.flink.core.io.SimpleVersionedSerializer;

/** The source as Flink sees it. */
record PullSource(Scan scan) implements Source<LogRecord, Position, Long> {
    @Override
    public Boundedness getBoundedness() {
        return scan.isBounded() ? Boundedness.BOUNDED : Boundedness.CONTINUOUS_UNBOUNDED;
    }

    @Override
    public SourceReader<LogRecord, Position> createReader(SourceReaderContext context) {
        boolean isParallel = context.currentParallelism() > 1;
        checkState(!isParallel || scan.plan() != null && !scan.isBounded(),
                "this Millrace source must have a parallelism of 1");
        return new PullReader(scan, isParallel, context::sendSourceEventToCoordinator, context.metricGroup());
    }

    @Override
    public SplitEnumerator<Position, Long> createEnumerator(SplitEnumeratorContext<Position> context) {
        return new PullEnumerator(context, scan, Horizon.NONE.version());
    }

    @Override
    public SplitEnumerator<Position, Long> restoreEnumerator(
            SplitEnumeratorContext<Position> context, Long end) {
        return new PullEnumerator(context, scan, end);
    }

    @Override
    public SimpleVersionedSerializer<Position> getSplitSerializer() {
        return new Position.Serializer();
    }

    @Override
    public SimpleVersionedSerializer<Long> getEnumeratorCheckpointSerializer() {
        return new EndSerializer();
    }

    private static final class EndSerializer implements SimpleVersionedSerializer<Long> {
        @Override
        public int getVersion() {
            return 2;
        }

        @Override
        public byte[] serialize(Long end) {
            return ByteBuffer.allocate(Long.BYTES).putLong(end).array();
        }

        @Override
        public Long deserialize(int format, byte[] bytes) {
            checkState(format <= getVersion(), "the source's state has the unknown format %s", format);
            return format == 1 ? Horizon.NONE.version() : ByteBuffer.wrap(bytes).getLong();
        }
    }
}
