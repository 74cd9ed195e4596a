package millrace.flink;

import java.util.LinkedHashMap;
import java.util.List;
import java.util.Locale;
import java.util.Map;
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
    CHANGE_TIME(DataTypes.TIMESTAMP_LTZ(3).notNull()),
    EVENT_TIME(DataTypes.TIMESTAMP_LTZ(6));

    final DataType type;

    MetadataColumn(DataType type) {
        this.type = type;
    }

    static Map<String, DataType> types() {
        var types = new LinkedHashMap<String, DataType>();
        for (var column : values()) {
            types.put(column.name().toLowerCase(Locale.ROOT), column.type);
        }
        return types;
    }

    static MetadataColumn[] named(List<String> names) {
        return names.stream().map(name -> valueOf(name.toUpperCase(Locale.ROOT)))
                .toArray(MetadataColumn[]::new);
    }

    /** The cause is the record that adds or retracts the row. */
    Object read(LogRecord record, LogRecord cause) {
        return switch (this) {
            case STREAM -> StringData.fromString(record.stream());
            case KEY -> record.key();
            case OFFSET -> record.offset();
            case VERSION -> record.version();
            case COMMIT_TIME -> TimestampData.fromEpochMillis(record.timeMs());
            case CHANGE_TIME -> TimestampData.fromEpochMillis(cause.timeMs());
            case EVENT_TIME -> record.eventTimeUs() == null ? null : timestamp(record.eventTimeUs());
        };
    }

    private static TimestampData timestamp(long us) {
        return TimestampData.fromEpochMillis(Math.floorDiv(us, 1000), Math.floorMod(us, 1000) * 1000);
    }
}
