package millrace.flink;

import static java.util.stream.Collectors.joining;

import java.util.Arrays;
import java.util.Comparator;
import java.util.List;
import java.util.Objects;
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import java.util.stream.IntStream;
import java.util.stream.Stream;
import org.apache.flink.api.dag.Transformation;
import org.apache.flink.streaming.api.transformations.PartitionTransformation;
import org.apache.flink.streaming.api.transformations.UnionTransformation;
import org.apache.flink.table.types.DataTypeQueryable;
import org.apache.flink.table.types.logical.RowType;
import org.apache.flink.table.types.logical.RowType.RowField;

/**
 * Describes what a restore must keep between a scan and a sink: the operators with state, the filters and
 * the sink's key. Columns are replaced by their expressions, so a projection counts only as far as these
 * use it.
 */
final class QueryPaths {
    private static final Pattern COUNTERS = Pattern.compile("^\\[\\d+]:|\\$cor\\d+");
    // These come and go with the tables' other columns and a union's branches.
    private static final Pattern INCIDENTAL =
            Pattern.compile("DropUpdateBefore|ConstraintEnforcer|StreamRecordTimestampInserter");

    private QueryPaths() {}

    static List<String> between(Scan scan, Transformation<?> last, int[] key) {
        String used = Arrays.stream(key).mapToObj(columns(last)::get).collect(joining(", "));
        return paths(scan, last, used).toList();
    }

    /** `used` describes the later steps up to the next with state, in terms of this step's columns. */
    private static Stream<String> paths(Scan scan, Transformation<?> step, String used) {
        if (!Scan.before(step).contains(scan)) {
            return Stream.empty();
        }
        if (isScan(step)) {
            // A lookup join's table may have the same names.
            return Stream.of(replace(used, step, columns(step).stream().map("scan."::concat).toList()));
        }
        var inputs = step.getInputs().stream();
        if (!OperatorIds.isKeyed(step)) {
            return inputs.flatMap(input -> paths(scan, input, usedBefore(step, input, used)));
        }
        // Flink names an aggregate's results after the projection that follows.
        var positions = IntStream.range(0, columns(step).size()).mapToObj(index -> "#" + index).toList();
        String later = step.getUid() + replace(used, step, positions);
        return inputs.flatMap(input -> paths(scan, input, state(step, input))).map(path -> path + later);
    }

    /** A source has several steps, of which the last turns records into rows. */
    private static boolean isScan(Transformation<?> step) {
        return step.getTransitivePredecessors().stream().allMatch(of -> of == step || columns(of).isEmpty());
    }

    /** Operators other than aggregates store whole rows, so the order of the columns matters. */
    private static String state(Transformation<?> step, Transformation<?> input) {
        String text = describe(step).replaceAll(" AS (" + anyColumn(step) + ")(?=[,\\]])", "");
        return text.matches("(?s)\\w*Aggregate.*") ? text : text + columns(input);
    }

    private static String usedBefore(Transformation<?> step, Transformation<?> input, String used) {
        String text = describe(step);
        if (step instanceof UnionTransformation || step instanceof PartitionTransformation
                || INCIDENTAL.matcher(text).lookingAt()) {
            return replace(used, step, columns(input));
        }
        if (text.matches("(?s)(LookupJoin|Correlate).*")) {
            // What follows lists the columns that it passes on.
            return text.split(", select=")[0] + " " + used;
        }
        return Calc.parse(text, fields(step), fields(input))
                .map(calc -> calc.filter() + replace(used, step, calc.expressions()))
                .orElse(text + " " + used);
    }

    /** Replaces the names of the step's columns, outside string literals. */
    private static String replace(String text, Transformation<?> step, List<String> expressions) {
        var names = columns(step);
        var tokens = Pattern.compile("(?U)(?<![\\w$])(" + anyColumn(step) + ")(?![\\w$])|'[^']*'");
        return tokens.matcher(text).replaceAll(token -> {
            int index = names.indexOf(token.group());
            return Matcher.quoteReplacement(index < 0 ? token.group() : expressions.get(index));
        });
    }

    private static String anyColumn(Transformation<?> step) {
        return columns(step).stream().sorted(Comparator.comparing(String::length).reversed())
                .map(Pattern::quote).collect(joining("|"));
    }

    private static String describe(Transformation<?> step) {
        return COUNTERS.matcher(Objects.requireNonNullElse(step.getDescription(), "")).replaceAll("");
    }

    private static List<String> columns(Transformation<?> step) {
        return fields(step).stream().map(RowField::getName).toList();
    }

    private static List<RowField> fields(Transformation<?> step) {
        return step.getOutputType() instanceof DataTypeQueryable type
                && type.getDataType().getLogicalType() instanceof RowType row ? row.getFields() : List.of();
    }
}
