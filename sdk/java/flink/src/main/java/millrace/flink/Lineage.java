package millrace.flink;

import static java.nio.charset.StandardCharsets.UTF_8;
import static java.util.stream.Collectors.joining;

import java.util.Arrays;
import java.util.Comparator;
import java.util.List;
import java.util.UUID;
import java.util.function.IntFunction;
import java.util.regex.MatchResult;
import java.util.regex.Pattern;
import java.util.stream.IntStream;
import org.apache.flink.table.types.logical.RowType.RowField;

/**
 * Where a step's output comes from, as digests that do not depend on its columns' names.
 *
 * @param rows of the filters, joins and aggregates so far
 * @param columns of each field's expression
 */
record Lineage(String rows, List<RowField> fields, List<String> columns) {
    private static final Pattern LITERAL = Pattern.compile("'[^']*'");
    // Flink's quotes need not pair, so other quoted text may have columns.
    private static final String PLAIN_LITERAL = "(?<=[ (])'[^'(),]*'";

    static Lineage of(String rows, List<RowField> fields, IntFunction<String> column) {
        return new Lineage(rows, fields, IntStream.range(0, fields.size()).mapToObj(column).toList());
    }

    /** The digest of a column that is computed from these. */
    String compute(String expression, RowField result) {
        // A union's new branch may widen a string's type.
        if (LITERAL.matcher(expression).matches()) {
            return digest(expression);
        }
        var type = result.getType().copy(true);
        int index = names().indexOf(expression);
        return index >= 0 && fields.get(index).getType().copy(true).equals(type)
                ? columns.get(index) : digest(resolve(expression), type);
    }

    /** After a step that keeps these columns and appends others, which `added` describes by their index. */
    Lineage extend(String step, List<RowField> output, IntFunction<Object> added) {
        String after = digest(rows, step);
        return of(after, output, index -> index < columns.size()
                ? columns.get(index) : digest(after, added.apply(index - columns.size())));
    }

    Lineage filter(String condition) {
        return new Lineage(digest(rows, resolve(condition)), fields, columns);
    }

    /** Replaces the columns' names by their digests. */
    private String resolve(String text) {
        var names = names();
        var tokens = Pattern.compile("(?U)(?<![\\w$])(" + anyName(fields) + ")(?![\\w$])|" + PLAIN_LITERAL);
        return tokens.matcher(text)
                .replaceAll(of -> names.contains(of.group()) ? columns.get(names.indexOf(of.group())) : "$0")
                + LITERAL.matcher(text).results().map(MatchResult::group).collect(joining());
    }

    private List<String> names() {
        return fields.stream().map(RowField::getName).toList();
    }

    /** As a regular expression. */
    static String anyName(List<RowField> fields) {
        return fields.stream().map(RowField::getName).sorted(Comparator.comparing(String::length).reversed())
                .map(Pattern::quote).collect(joining("|"));
    }

    static String digest(Object... parts) {
        return UUID.nameUUIDFromBytes(Arrays.toString(parts).getBytes(UTF_8)).toString();
    }
}
