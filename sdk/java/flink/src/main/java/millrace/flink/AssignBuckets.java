package millrace.flink;

import java.util.Arrays;
import java.util.stream.LongStream;
import org.apache.flink.api.common.functions.OpenContext;
import org.apache.flink.api.common.functions.RichFlatMapFunction;
import org.apache.flink.api.java.tuple.Tuple2;
import org.apache.flink.util.Collector;

/**
 * Spreads a typed table's keys over the subtasks. Any other stream stays together, because its records may
 * depend on the rows of other keys. Savepoints depend on the numbers of the buckets.
 */
final class AssignBuckets extends RichFlatMapFunction<LogRecord, Tuple2<Long, LogRecord>> {
    private static final long serialVersionUID = 1;
    private static final int BUCKETS = 1024;

    private final TablePlan plan;

    AssignBuckets(TablePlan plan) {
        this.plan = plan;
    }

    @Override
    public void open(OpenContext context) {
        CheckpointSettings.requireAligned(getRuntimeContext());
    }

    @Override
    public void flatMap(LogRecord record, Collector<Tuple2<Long, LogRecord>> out) {
        var stream = plan.streams().get(record.stream());
        long first = stream.getStream().getId() * BUCKETS;
        if (!stream.getSchema().getIsTyped() || !stream.getStream().getIsTable()) {
            out.collect(Tuple2.of(first, record));
        } else if (record.op() != LogRecord.Op.APPEND) {
            out.collect(Tuple2.of(first + Math.floorMod(Arrays.hashCode(record.key()), BUCKETS), record));
        } else {
            // A truncate, or the end of the history.
            LongStream.range(first, first + BUCKETS)
                    .forEach(bucket -> out.collect(Tuple2.of(bucket, record)));
        }
    }
}
