package millrace.flink;

import org.apache.flink.api.common.functions.OpenContext;
import org.apache.flink.api.common.state.ValueState;
import org.apache.flink.api.common.state.ValueStateDescriptor;
import org.apache.flink.api.common.typeinfo.Types;
import org.apache.flink.api.java.tuple.Tuple2;
import org.apache.flink.streaming.api.functions.KeyedProcessFunction;
import org.apache.flink.table.data.RowData;
import org.apache.flink.util.Collector;

/** In a batch job, emits the rows that one bucket's records leave. */
final class FinalRows extends KeyedProcessFunction<Long, Tuple2<Long, LogRecord>, RowData> {
    private static final long serialVersionUID = 1;

    private final FoldRows fold;
    private final RowDecoder decoder;
    // The stream, and its last offset in the bucket.
    private transient ValueState<Tuple2<String, Long>> last;

    FinalRows(FoldRows fold, RowDecoder decoder) {
        this.fold = fold;
        this.decoder = decoder;
    }

    @Override
    public void open(OpenContext context) {
        fold.setRuntimeContext(getRuntimeContext());
        fold.open(context);
        last = getRuntimeContext()
                .getState(new ValueStateDescriptor<>("last", Types.TUPLE(Types.STRING, Types.LONG)));
    }

    @Override
    public void processElement(Tuple2<Long, LogRecord> input, Context context, Collector<RowData> out)
            throws Exception {
        var record = input.f1;
        if (record.isEndOfHistory()) {
            return;
        }
        record.check(last.value() == null || last.value().f1 < record.offset(), "Flink has reordered it");
        last.update(Tuple2.of(record.stream(), record.offset()));
        context.timerService().registerEventTimeTimer(Long.MAX_VALUE);
        fold.apply(record, (before, after) -> {});
    }

    @Override
    public void onTimer(long timestamp, OnTimerContext context, Collector<RowData> out) throws Exception {
        fold.forEachRow(last.value().f0, row -> out.collect(decoder.decode(row, row)));
    }
}
