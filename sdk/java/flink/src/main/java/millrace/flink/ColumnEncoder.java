package millrace.flink;

import com.fasterxml.jackson.core.JsonGenerator;
import java.io.IOException;
import java.io.Serializable;
import java.time.LocalDate;
import java.time.LocalTime;
import java.time.format.DateTimeFormatter;
import java.util.HexFormat;
import java.util.regex.Pattern;
import millrace.v1.Column;
import org.apache.flink.table.data.DecimalData;
import org.apache.flink.table.data.RowData;
import org.apache.flink.table.data.TimestampData;
import org.apache.flink.table.types.logical.LogicalType;
import org.apache.flink.table.types.logical.RowType;

/**
 * Writes one of Flink's columns as JSON. It refuses what the target's column would, because the cluster's
 * refusal comes after the checkpoint, and would fail every restore.
 */
record ColumnEncoder(String name, LogicalType type, RowData.FieldGetter getter, String target, int[] limits,
        boolean isRequired) implements Serializable {
    private static final Pattern UUID_TEXT =
            Pattern.compile("\\p{XDigit}{8}(-\\p{XDigit}{4}){4}\\p{XDigit}{8}");

    static ColumnEncoder of(RowType row, Column target) {
        int index = row.getFieldIndex(target.getName());
        var type = row.getTypeAt(index);
        return new ColumnEncoder(target.getName(), type, RowData.createFieldGetter(type.copy(true), index),
                target.getType(), ColumnTypes.limits(target.getType()), target.getNotNull());
    }

    void write(RowData row, JsonGenerator out) throws IOException {
        Object value = getter.getFieldOrNull(row);
        if (value == null) {
            check(!isRequired, "NULL");
            out.writeNull();
            return;
        }
        switch (type.getTypeRoot()) {
            case DECIMAL -> out.writeNumber(((DecimalData) value).toBigDecimal().toPlainString());
            case CHAR, VARCHAR -> out.writeString(text(value.toString()));
            case BINARY, VARBINARY -> out.writeString(HexFormat.of().formatHex((byte[]) value));
            case DATE -> out.writeString(date(LocalDate.ofEpochDay((int) value)));
            case TIME_WITHOUT_TIME_ZONE ->
                    out.writeString(time(LocalTime.ofNanoOfDay((int) value * 1_000_000L)));
            case TIMESTAMP_WITHOUT_TIME_ZONE -> out.writeString(timestamp((TimestampData) value));
            case TIMESTAMP_WITH_LOCAL_TIME_ZONE -> out.writeString(timestamp((TimestampData) value) + "+00");
            // Booleans, integers and floats. NaN and the infinities become strings.
            default -> out.writeObject(value);
        }
    }

    private String text(String value) {
        check(switch (target) {
            case "uuid" -> UUID_TEXT.matcher(value).matches();
            case "json" -> isJson(value);
            default -> limits.length != 1 || value.codePointCount(0, value.length()) <= limits[0];
        }, "this text");
        check(value.codePoints().noneMatch(of -> Character.getType(of) == Character.SURROGATE),
                "half a character");
        return value;
    }

    private String timestamp(TimestampData value) {
        var local = value.toLocalDateTime();
        return date(local.toLocalDate()) + " " + time(local.toLocalTime());
    }

    private String date(LocalDate value) {
        check(value.getYear() >= 1 && value.getYear() <= 9999, value);
        return value.toString();
    }

    private String time(LocalTime value) {
        check(value.getNano() % 1000 == 0, value);
        return DateTimeFormatter.ISO_LOCAL_TIME.format(value);
    }

    private void check(boolean fits, Object value) {
        if (!fits) {
            throw new IllegalArgumentException("column " + name + " (" + target + ") cannot hold " + value);
        }
    }

    private static boolean isJson(String text) {
        try (var parser = RowDecoder.JSON.createParser(text)) {
            return parser.nextToken() != null && parser.skipChildren().nextToken() == null;
        } catch (IOException invalid) {
            return false;
        }
    }
}
