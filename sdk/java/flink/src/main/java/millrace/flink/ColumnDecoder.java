package millrace.flink;

import static org.apache.flink.table.types.logical.utils.LogicalTypeChecks.getPrecision;
import static org.apache.flink.table.types.logical.utils.LogicalTypeChecks.getScale;
import static org.apache.flink.util.Preconditions.checkArgument;

import java.math.BigDecimal;
import java.math.RoundingMode;
import java.time.LocalDate;
import java.time.LocalDateTime;
import java.time.LocalTime;
import java.time.ZoneOffset;
import java.util.ArrayList;
import java.util.HexFormat;
import org.apache.flink.table.api.ValidationException;
import org.apache.flink.table.data.DecimalData;
import org.apache.flink.table.data.GenericArrayData;
import org.apache.flink.table.data.StringData;
import org.apache.flink.table.data.TimestampData;
import org.apache.flink.table.types.logical.LogicalType;

/** Converts a value's text, as docs/src/schemas.md spells it. It throws instead of changing a value. */
interface ColumnDecoder {
    Object decode(String text);

    static ColumnDecoder of(LogicalType type) {
        return switch (type.getTypeRoot()) {
            case BOOLEAN -> text -> switch (text) {
                case "true", "t", "1" -> true;
                case "false", "f", "0" -> false;
                default -> throw new IllegalArgumentException("not a boolean");
            };
            case TINYINT -> Byte::valueOf;
            case SMALLINT -> Short::valueOf;
            case INTEGER -> Integer::valueOf;
            case BIGINT -> Long::valueOf;
            case FLOAT -> Float::valueOf;
            case DOUBLE -> Double::valueOf;
            case DECIMAL -> decimals(getPrecision(type), getScale(type));
            case CHAR, VARCHAR -> StringData::fromString;
            case BINARY, VARBINARY ->
                text -> HexFormat.of().parseHex(text, text.startsWith("\\x") ? 2 : 0, text.length());
            case DATE -> text -> (int) LocalDate.parse(text).toEpochDay();
            case TIME_WITHOUT_TIME_ZONE -> ColumnDecoder::time;
            case TIMESTAMP_WITHOUT_TIME_ZONE,
                    TIMESTAMP_WITH_LOCAL_TIME_ZONE -> timestamps(getPrecision(type));
            case ARRAY -> arrays(of(type.getChildren().get(0)));
            default -> throw new ValidationException("the type " + type + " needs a format, such as json");
        };
    }

    private static ColumnDecoder decimals(int precision, int scale) {
        return text -> {
            var exact = new BigDecimal(text).setScale(scale, RoundingMode.UNNECESSARY);
            checkArgument(exact.precision() <= precision, "too many digits");
            return DecimalData.fromBigDecimal(exact, precision, scale);
        };
    }

    private static int time(String text) {
        long ns = LocalTime.parse(text).toNanoOfDay();
        checkArgument(ns % 1_000_000 == 0, "Flink's times have only milliseconds");
        return (int) (ns / 1_000_000);
    }

    /** A lower declared precision truncates, because a watermark's column may have at most 3. */
    private static ColumnDecoder timestamps(int precision) {
        int unitNs = (int) Math.pow(10, 9 - precision);
        return text -> {
            int zone = "2026-03-01 10:00:00".length();
            while (zone < text.length() && "Z+-".indexOf(text.charAt(zone)) < 0) {
                zone++;
            }
            var local = LocalDateTime.parse(text.substring(0, zone).replace(' ', 'T'));
            var offset = zone < text.length() ? ZoneOffset.of(text.substring(zone)) : ZoneOffset.UTC;
            return TimestampData.fromInstant(local.minusNanos(local.getNano() % unitNs).toInstant(offset));
        };
    }

    /** PostgreSQL's syntax, with one dimension that starts at 1. */
    private static ColumnDecoder arrays(ColumnDecoder element) {
        return text -> {
            checkArgument(text.startsWith("{") && text.endsWith("}") && !text.startsWith("{{"), "not a list");
            var values = new ArrayList<>();
            for (int at = 1; at < text.length() - 1; at++) {
                boolean isQuoted = text.charAt(at) == '"';
                var item = new StringBuilder();
                for (at += isQuoted ? 1 : 0; (isQuoted ? "\"" : ",}").indexOf(text.charAt(at)) < 0; at++) {
                    item.append(text.charAt(text.charAt(at) == '\\' ? ++at : at));
                }
                at += isQuoted ? 1 : 0;
                values.add(!isQuoted && "NULL".contentEquals(item) ? null : element.decode(item.toString()));
            }
            return new GenericArrayData(values.toArray());
        };
    }
}
