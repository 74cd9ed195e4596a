package millrace.flink;

import static org.apache.flink.table.types.logical.utils.LogicalTypeChecks.getPrecision;
import static org.apache.flink.table.types.logical.utils.LogicalTypeChecks.getScale;

import java.util.List;
import java.util.regex.Pattern;
import millrace.v1.Schema;
import org.apache.flink.table.api.DataTypes;
import org.apache.flink.table.api.ValidationException;
import org.apache.flink.table.types.DataType;
import org.apache.flink.table.types.logical.DecimalType;
import org.apache.flink.table.types.logical.LogicalType;
import org.apache.flink.table.types.logical.LogicalTypeFamily;
import org.apache.flink.table.types.logical.RowType;

/** Translates between the types of schemas and Flink's. */
final class ColumnTypes {
    private static final Pattern NUMBER = Pattern.compile("\\d+");

    private ColumnTypes() {}

    static DataType toFlink(String type) {
        if (type.endsWith("[]")) {
            return DataTypes.ARRAY(toFlink(type.substring(0, type.length() - 2)));
        }
        int[] limits = limits(type);
        return switch (type.split("\\(")[0]) {
            case "boolean" -> DataTypes.BOOLEAN();
            case "smallint" -> DataTypes.SMALLINT();
            case "integer" -> DataTypes.INT();
            case "bigint" -> DataTypes.BIGINT();
            case "real" -> DataTypes.FLOAT();
            case "double" -> DataTypes.DOUBLE();
            case "decimal" -> limits.length == 0 ? DataTypes.DECIMAL(DecimalType.MAX_PRECISION, 18)
                    : limits[0] > DecimalType.MAX_PRECISION ? DataTypes.STRING()
                    : DataTypes.DECIMAL(limits[0], limits[1]);
            case "bytes" -> DataTypes.BYTES();
            case "date" -> DataTypes.DATE();
            case "time" -> DataTypes.TIME(3);
            case "timestamp" -> DataTypes.TIMESTAMP(6);
            case "timestamptz" -> DataTypes.TIMESTAMP_LTZ(6);
            default -> DataTypes.STRING();
        };
    }

    static Schema toSchema(RowType row, List<String> key) {
        var schema = Schema.newBuilder().addAllKey(key);
        for (var field : row.getFields()) {
            schema.addColumnsBuilder().setName(field.getName()).setType(toMillrace(field))
                    .setNotNull(!field.getType().isNullable());
        }
        return schema.build();
    }

    static String toMillrace(RowType.RowField field) {
        var type = field.getType();
        return switch (type.getTypeRoot()) {
            case BOOLEAN -> "boolean";
            case TINYINT, SMALLINT -> "smallint";
            case INTEGER -> "integer";
            case BIGINT -> "bigint";
            case FLOAT -> "real";
            case DOUBLE -> "double";
            case DECIMAL -> "decimal(" + getPrecision(type) + "," + getScale(type) + ")";
            case CHAR, VARCHAR -> "text";
            case BINARY, VARBINARY -> "bytes";
            case DATE -> "date";
            case TIME_WITHOUT_TIME_ZONE -> "time";
            case TIMESTAMP_WITHOUT_TIME_ZONE -> "timestamp";
            case TIMESTAMP_WITH_LOCAL_TIME_ZONE -> "timestamptz";
            default -> throw new ValidationException(
                    "column " + field.getName() + " (" + type + ") needs a format, such as json");
        };
    }

    /** The decoders of all other types refuse a value that they would change. */
    static boolean keepsValues(String family, LogicalType type) {
        return switch (type.getTypeRoot()) {
            case ARRAY -> keepsValues(family.replace("[]", ""), type.getChildren().get(0));
            case FLOAT -> family.equals("real");
            case DOUBLE -> family.equals("real") || family.equals("double");
            case BINARY, VARBINARY -> family.equals("bytes");
            default -> true;
        };
    }

    static boolean isTruncating(LogicalType type) {
        return type.is(LogicalTypeFamily.TIMESTAMP) && getPrecision(type) < 6;
    }

    /** The numbers in a type's parentheses. */
    static int[] limits(String type) {
        return NUMBER.matcher(type).results()
                .mapToInt(found -> (int) Math.min(Integer.MAX_VALUE, Long.parseLong(found.group())))
                .toArray();
    }

    /** Types of one family give a value the same meaning, and differ only in their limits. */
    static String family(String type) {
        return type.replaceAll("\\(.*\\)", "").replaceAll("smallint|integer|bigint", "decimal");
    }
}
