package millrace.flink;

import java.util.ArrayList;
import java.util.List;
import org.apache.flink.api.common.functions.FlatMapFunction;
import org.apache.flink.runtime.state.KeyGroupRangeAssignment;
import org.apache.flink.streaming.api.operators.StreamFlatMap;
import org.apache.flink.streaming.runtime.streamrecord.StreamRecord;
import org.apache.flink.streaming.runtime.watermarkstatus.WatermarkStatus;
import org.apache.flink.table.data.RowData;

/** Keeps a subtask that gets none of the streams from holding back the watermarks that follow it. */
final class IdleWithoutStreams extends StreamFlatMap<Change, RowData> {
    private static final long serialVersionUID = 1;

    private final ArrayList<String> streams;
    private transient boolean isUnused;

    IdleWithoutStreams(FlatMapFunction<Change, RowData> function, List<String> streams) {
        super(function);
        this.streams = new ArrayList<>(streams);
    }

    @Override
    public void open() throws Exception {
        super.open();
        var task = getRuntimeContext().getTaskInfo();
        isUnused = streams.stream().noneMatch(name -> task.getIndexOfThisSubtask()
                == KeyGroupRangeAssignment.assignKeyToParallelOperator(
                        name, task.getMaxNumberOfParallelSubtasks(), task.getNumberOfParallelSubtasks()));
    }

    @Override
    public void processElement(StreamRecord<Change> element) throws Exception {
        if (isUnused) {
            isUnused = false;
            output.emitWatermarkStatus(WatermarkStatus.ACTIVE);
        }
        super.processElement(element);
    }

    @Override
    public void processWatermark(org.apache.flink.streaming.api.watermark.Watermark mark) throws Exception {
        if (isUnused) {
            boolean isEnd = mark.getTimestamp() == Long.MAX_VALUE;
            output.emitWatermarkStatus(isEnd ? WatermarkStatus.ACTIVE : WatermarkStatus.IDLE);
        }
        super.processWatermark(mark);
    }
}
