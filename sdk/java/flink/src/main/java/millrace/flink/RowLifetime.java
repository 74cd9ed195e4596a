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

    static boolean isUnlimited(PlanNode rows) {
        return retractableMs(rows) == UNLIMITED_MS;
    }

    /** How long after emitting a row the node can retract it. */
    private static long retractableMs(PlanNode node) {
        if (node.isInsertOnly()) {
            return 0;
        }
        return switch (node.kind()) {
            // With a TTL, they emit a key's row whenever they store it.
            case "GroupAggregate", "GlobalGroupAggregate" -> storedMs(node, 0);
            case "Deduplicate" -> isRenewedByLateRows(node) ? UNLIMITED_MS : storedMs(node, 0);
            case "Join" -> ofJoin(node);
            case "Calc", "AsyncCalc", "PythonCalc", "Expand", "LocalGroupAggregate" ->
                    retractableMs(node.inputs().get(0));
            default -> node.forwardedInputs().stream().mapToLong(RowLifetime::retractableMs).max()
                    .orElse(UNLIMITED_MS);
        };
    }

    private static long ofJoin(PlanNode join) {
        long left = storedMs(join, 0);
        long right = storedMs(join, 1);
        // Each new match renews the TTL of an outer row, although its other matches are not emitted again.
        return switch (join.joinType()) {
            case "INNER" -> Math.min(left, right);
            case "FULL" -> Math.max(left, right);
            case "RIGHT" -> hasOneMatch(join, "left") ? right : Math.max(left, right);
            default -> hasOneMatch(join, "right") ? left : Math.max(left, right);
        };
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

    /** With mini-batches, it stores a key's row again although it ignores the batch. */
    private static boolean isRenewedByLateRows(PlanNode deduplicate) {
        Object operator = OutputFactory.of(deduplicate.transformation()).operator();
        return deduplicate.is("isRowtime") && Fields.has(operator, "bundleTrigger");
    }
}
