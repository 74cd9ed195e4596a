package millrace.flink;

import java.util.ArrayList;
import java.util.List;
import java.util.Optional;
import org.apache.flink.table.types.logical.RowType.RowField;

/**
 * A projection with a filter, read from its description, because Flink hides the planner's classes.
 *
 * @param expressions one for each column, without its alias
 * @param filter empty if there is none
 */
record Calc(List<String> expressions, String filter) {
    private static final String START = "Calc(select=[";

    /** Empty for other operators, and if punctuation in a name hides the structure. */
    static Optional<Calc> parse(String text, List<RowField> columns, List<RowField> inputs) {
        if (!text.startsWith(START)) {
            return Optional.empty();
        }
        var expressions = new ArrayList<String>();
        String rest = text.substring(START.length());
        for (var column : columns) {
            String item = rest.substring(0, itemLength(rest));
            String alias = " AS " + column.getName();
            if (item.equals(column.getName())) {
                expressions.add(item);
            } else if (item.endsWith(alias)) {
                expressions.add(withoutCast(item.substring(0, item.lastIndexOf(alias)), column, inputs));
            } else {
                return Optional.empty();
            }
            rest = rest.substring(item.length()).replaceFirst("^, ", "");
        }
        return Optional.of(new Calc(expressions, rest.equals("])") ? "" : rest));
    }

    /** A union with a nullable branch casts the other branches' columns to their own type. */
    private static String withoutCast(String expression, RowField column, List<RowField> inputs) {
        return inputs.stream().filter(of -> of.getType().copy(true).equals(column.getType().copy(true)))
                .map(RowField::getName).filter(name -> expression.startsWith("CAST(" + name + " AS "))
                .findFirst().orElse(expression);
    }

    private static int itemLength(String list) {
        int depth = 0;
        boolean isQuoted = false;
        for (int index = 0; index < list.length(); index++) {
            char next = list.charAt(index);
            isQuoted ^= next == '\'';
            if (isQuoted) {
                continue;
            }
            if (depth == 0 && (next == ',' || next == ']')) {
                return index;
            }
            depth += next == '(' || next == '[' ? 1 : next == ')' || next == ']' ? -1 : 0;
        }
        return list.length();
    }
}
