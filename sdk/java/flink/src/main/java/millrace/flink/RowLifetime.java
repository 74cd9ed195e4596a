package millrace.flink;

import java.time.Duration;
import java.util.List;
import java.util.stream.IntStream;

/**
 * Finds how long an operator must store its input's rows. Flink ignores the retraction of a row that has
 * expired, so a TTL may only begin once the input can no longer retract the row.
 */
final class RowLifetime {
    /** A state with a TTL has another format, and savepoints must restore. So it gets this one. */
    static final long UNLIMITED_MS = Duration.ofDays(365_000).toMillis();

    private RowLifetime() {}

    /** The TTL that replaces {@code ttlMs} in a state with these rows. Zero is none. */
    static long extend(long ttlMs, PlanNode rows) {
        return ttlMs == 0 ? UNLIMITED_MS : Math.min(ttlMs + retractableMs(rows), UNLIMITED_MS);
    }

    /** Whether a state with these rows can no longer be bounded by its TTL, or by the size of a table. */
    static boolean growsWithEvents(PlanNode rows) {
        return retractableMs(rows) == UNLIMITED_MS && rows.readsEvents();
    }

    /** How long after emitting a row the node can retract it. */
    private static long retractableMs(PlanNode node) {
        if (node.isInsertOnly()) {
            return 0;
        }
        return switch (node.kind()) {
            // With a TTL, they emit a key's row whenever they store it.
            case "GroupAggregate", "GlobalGroupAggregate" -> storedMs(node, 0);
            // That function renews the TTL of a key's row even if it ignores the new ones as late.
            case "Deduplicate" -> node.functionName().equals("RowTimeMiniBatchDeduplicateFunction")
                    ? UNLIMITED_MS : storedMs(node, 0);
            case "Join" -> node.joinType().equals("INNER") ? shortestMs(node) : ofOtherJoin(node);
            case "MultiJoin" -> node.isInnerMultiJoin() ? shortestMs(node) : UNLIMITED_MS;
            case "Calc", "AsyncCalc", "PythonCalc", "Expand", "LocalGroupAggregate",
                    "IncrementalGroupAggregate" ->
                    retractableMs(node.inputs().get(0));
            default -> node.forwardedInputs().stream().mapToLong(RowLifetime::retractableMs).max()
                    .orElse(UNLIMITED_MS);
        };
    }

    private static long ofOtherJoin(PlanNode join) {
        long left = storedMs(join, 0);
        long right = storedMs(join, 1);
        // Each new match renews the TTL of an outer row, although the join does not emit its other results.
        return switch (join.joinType()) {
            case "LEFT" -> hasOneMatch(join, "right") ? left : Math.max(left, right);
            case "RIGHT" -> hasOneMatch(join, "left") ? right : Math.max(left, right);
            case "ANTI" -> left;
            case "SEMI" -> hasOneMatch(join, "right") ? left : UNLIMITED_MS;
            default -> Math.max(left, right);
        };
    }

    /** The retraction of an inner join's row needs the rows of all inputs. */
    private static long shortestMs(PlanNode join) {
        return IntStream.range(0, join.inputs().size()).mapToLong(input -> storedMs(join, input)).min()
                .orElseThrow();
    }

    private static long storedMs(PlanNode node, int input) {
        return extend(node.ttlMs(input), node.inputs().get(input));
    }

    private static boolean hasOneMatch(PlanNode join, String side) {
        var joined = IntStream.of(join.get("joinSpec." + side + "Keys", int[].class)).boxed().toList();
        List<?> keys = join.list(side + "UpsertKeys");
        return keys != null
                && keys.stream().anyMatch(key -> IntStream.of((int[]) key).allMatch(joined::contains));
    }
}
