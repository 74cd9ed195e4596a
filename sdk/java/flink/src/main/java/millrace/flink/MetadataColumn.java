package millrace.flink;

import org.apache.flink.table.api.DataTypes;
import org.apache.flink.table.data.StringData;
import org.apache.flink.table.data.TimestampData;
import org.apache.flink.table.types.DataType;

/** The METADATA columns of a source table. */
enum MetadataColumn {
    STREAM(DataTypes.STRING().notNull()),
    KEY(DataTypes.BYTES().notNull()),
    OFFSET(DataTypes.BIGINT().notNull()),
    VERSION(DataTypes.BIGINT().notNull()),
    COMMIT_TIME(DataTypes.TIMESTAMP_LTZ(3).notNull()),
    EVENT_TIME(DataTypes.TIMESTAMP_LTZ(6));

    final DataType type;

    MetadataColumn(DataType type) {
        this.type = type;
    }

    Object read(LogRecord record) {
        return switch (this) {
            case STREAM -> StringData.fromString(record.stream());
            case KEY -> record.key();
            case OFFSET -> record.offset();
            case VERSION -> record.version();
            case COMMIT_TIME -> TimestampData.fromEpochMillis(record.timeMs());
            case EVENT_TIME -> record.eventTimeUs() == null ? null : timestamp(record.eventTimeUs());
        };
    }

    private static TimestampData timestamp(long us) {
        return TimestampData.fromEpochMillis(Math.floorDiv(us, 1000), Math.floorMod(us, 1000) * 1000);
    }
}
