package millrace.flink;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.util.IdentityHashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.UUID;
import java.util.function.Function;
import java.util.stream.Stream;
import org.apache.flink.api.dag.Transformation;
import org.apache.flink.streaming.api.transformations.OneInputTransformation;
import org.apache.flink.streaming.api.transformations.TwoInputTransformation;
import org.apache.flink.streaming.api.transformations.UnionTransformation;

/**
 * Gives the joins and aggregates before a sink ids that depend only on its target, their kinds and their
 * inputs. Flink's own ids change when a job gains a table.
 */
final class OperatorIds {
    private final String target;
    private final Map<Transformation<?>, String> visited = new IdentityHashMap<>();

    private OperatorIds(String target) {
        this.target = target;
    }

    /** Also adds those operators and the sink to the {@link Scan#dependents} of their scans. */
    static void assign(String target, Transformation<?> input) {
        new OperatorIds(target).visit(input);
        // A sink has no state that a changed expression would contradict.
        register("the sink of " + target, input, step -> "");
    }

    /** Returns what identifies the step's output. */
    private String visit(Transformation<?> step) {
        if (!visited.containsKey(step)) {
            var inputs = step.getInputs().stream().map(this::visit).toList();
            // A union keeps its identity when it gains a branch.
            String from = step instanceof UnionTransformation ? inputs.get(0) : String.join(",", inputs);
            if (step.getUid() == null && isKeyed(step) && !scans(step).isEmpty()) {
                String kind = step.getName().replaceAll("(?s)\\[\\d+]:?|\\(.*", "");
                String id = kind + " " + UUID.nameUUIDFromBytes((target + " " + from).getBytes(UTF_8));
                step.setUid(register(id, step, OperatorIds::describe));
            }
            visited.put(step, step.getUid() == null ? from : step.getUid());
        }
        return visited.get(step);
    }

    /** Returns the name, made unique. A scan's rows may reach the step by several branches. */
    private static String register(
            String name, Transformation<?> step, Function<Transformation<?>, String> describe) {
        var scans = scans(step);
        if (scans.stream().anyMatch(scan -> scan.dependents().containsKey(name))) {
            return register(name + "+", step, describe);
        }
        scans.forEach(scan -> scan.dependents().put(name, paths(scan, step, describe).toList()));
        return name;
    }

    private static Stream<String> paths(
            Scan scan, Transformation<?> step, Function<Transformation<?>, String> describe) {
        if (step.getInputs().isEmpty()) {
            return scans(step).stream().filter(scan::equals).map(found -> "scan" + describe.apply(step));
        }
        return step.getInputs().stream().flatMap(input -> paths(scan, input, describe))
                .map(path -> path + describe.apply(step));
    }

    /** The step's columns or expressions, without the planner's counters. A scan's options may change. */
    private static String describe(Transformation<?> step) {
        if (step.getInputs().isEmpty()) {
            return scans(step).get(0).plan().columns().toString();
        }
        String text = Objects.requireNonNullElse(step.getDescription(), "")
                .replaceAll("^\\[\\d+]:|\\$cor\\d+", "");
        return text.startsWith("TableSourceScan") ? "" : text;
    }

    /** Tables with a format keep the ids of 0.3.0. */
    private static List<Scan> scans(Transformation<?> step) {
        return Scan.before(step).stream().filter(scan -> scan.plan() != null).toList();
    }

    private static boolean isKeyed(Transformation<?> step) {
        return step instanceof OneInputTransformation<?, ?> one && one.getStateKeySelector() != null
                || step instanceof TwoInputTransformation<?, ?, ?> two && two.getStateKeySelector1() != null;
    }
}
