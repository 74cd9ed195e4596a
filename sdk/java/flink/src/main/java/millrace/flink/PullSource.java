package millrace.flink;

import static org.apache.flink.util.Preconditions.checkState;

import org.apache.flink.api.connector.source.Boundedness;
import org.apache.flink.api.connector.source.Source;
import org.apache.flink.api.connector.source.SourceReader;
import org.apache.flink.api.connector.source.SourceReaderContext;
import org.apache.flink.api.connector.source.SplitEnumerator;
import org.apache.flink.api.connector.source.SplitEnumeratorContext;
import org.apache.flink.core.io.SimpleVersionedSerializer;

/** The source as Flink sees it. */
record PullSource(Scan scan) implements Source<LogRecord, Position, ScanState> {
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
    public SplitEnumerator<Position, ScanState> createEnumerator(SplitEnumeratorContext<Position> context) {
        return new PullEnumerator(context, scan, ScanState.NEW);
    }

    @Override
    public SplitEnumerator<Position, ScanState> restoreEnumerator(
            SplitEnumeratorContext<Position> context, ScanState state) {
        return new PullEnumerator(context, scan, state);
    }

    @Override
    public SimpleVersionedSerializer<Position> getSplitSerializer() {
        return new Position.Serializer();
    }

    @Override
    public SimpleVersionedSerializer<ScanState> getEnumeratorCheckpointSerializer() {
        return new ScanState.Serializer();
    }
}
