package millrace.flink;

import java.util.List;
import java.util.Objects;
import java.util.TreeSet;
import java.util.regex.Pattern;
import java.util.stream.Stream;
import org.apache.flink.api.dag.Transformation;

/**
 * Describes what a restore must keep between a scan and a later step: all that computes the state of a join
 * or aggregate, and all that selects rows, because the target would otherwise keep outdated ones.
 */
final class QueryPaths {
    private static final Pattern COUNTERS = Pattern.compile("^\\[\\d+]:|\\$cor\\d+");
    // These come and go with the parallelism, the tables' other columns and a union's branches.
    private static final Pattern INCIDENTAL = Pattern.compile("TableSourceScan|Partitioner|DropUpdateBefore"
            + "|ConstraintEnforcer|Calc\\(select=\\[\\w+(, \\w+)*+]\\)$");

    private QueryPaths() {}

    static List<String> between(Scan scan, Transformation<?> last) {
        return paths(scan, last, false).toList();
    }

    private static Stream<String> paths(Scan scan, Transformation<?> step, boolean feedsState) {
        if (step.getInputs().isEmpty()) {
            String columns = feedsState ? new TreeSet<>(scan.plan().columns()).toString() : "";
            return Scan.before(step).stream().filter(scan::equals).map(found -> "scan" + columns);
        }
        // The source's own state has whole rows, whatever the query reads.
        boolean hasState = OperatorIds.isKeyed(step) && !TypedSource.isOwn(step);
        String own = hasState ? describe(step) + step.getUid() : feedsState ? describe(step) : filter(step);
        return step.getInputs().stream().flatMap(input -> paths(scan, input, feedsState || hasState))
                .map(path -> path + own);
    }

    private static String describe(Transformation<?> step) {
        String text = COUNTERS.matcher(Objects.requireNonNullElse(step.getDescription(), "")).replaceAll("");
        return INCIDENTAL.matcher(text).lookingAt() ? "" : text;
    }

    private static String filter(Transformation<?> step) {
        String text = describe(step);
        if (!text.startsWith("Calc")) {
            // What follows lists the columns that a lookup join or UNNEST passes on.
            return text.matches("(?s)(LookupJoin|Correlate).*") ? text.split(", select=")[0] : "";
        }
        return text.contains("where=[") ? text.substring(text.indexOf("where=[")) : "";
    }
}
