package millrace.flink;

import java.util.Optional;
import org.apache.flink.api.common.eventtime.WatermarkGenerator;
import org.apache.flink.api.common.eventtime.WatermarkGeneratorSupplier;
import org.apache.flink.api.common.eventtime.WatermarkOutput;
import org.apache.flink.api.common.eventtime.WatermarkStrategy;
import org.apache.flink.table.data.RowData;

/** Applies a table's WATERMARK clause in its readers, where all of a stream's rows pass. */
record RowWatermarks(WatermarkStrategy<RowData> strategy, RowDecoder decoder)
        implements WatermarkStrategy<LogRecord> {
    @Override
    public WatermarkGenerator<LogRecord> createWatermarkGenerator(
            WatermarkGeneratorSupplier.Context context) {
        var generator = strategy.createWatermarkGenerator(context);
        return new WatermarkGenerator<>() {
            @Override
            public void onEvent(LogRecord record, long timestamp, WatermarkOutput output) {
                decode(record).ifPresent(row -> generator.onEvent(row, timestamp, output));
            }

            @Override
            public void onPeriodicEmit(WatermarkOutput output) {
                generator.onPeriodicEmit(output);
            }
        };
    }

    private Optional<RowData> decode(LogRecord record) {
        if (record.op() == LogRecord.Op.DELETE || record.isEndOfHistory() || record.action().equals("T")) {
            return Optional.empty();
        }
        try {
            return Optional.of(decoder.decode(record, record));
        } catch (IllegalStateException error) {
            // It may be partial. The operator that has the whole row decides.
            return Optional.empty();
        }
    }
}
