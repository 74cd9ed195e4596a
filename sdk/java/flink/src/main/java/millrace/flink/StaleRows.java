package millrace.flink;

import static millrace.flink.RowIdentity.repeatedColumns;
import static org.apache.flink.configuration.StateRecoveryOptions.SAVEPOINT_PATH;
import static org.apache.flink.util.Preconditions.checkArgument;

import java.util.HashSet;
import java.util.LinkedHashMap;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.function.Supplier;
import java.util.stream.Collectors;
import java.util.stream.IntStream;
import millrace.flink.MissingMatches.Policy;
import org.apache.flink.api.dag.Transformation;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.configuration.ReadableConfig;
import org.apache.flink.streaming.api.datastream.DataStream;
import org.apache.flink.streaming.api.transformations.OneInputTransformation;
import org.apache.flink.table.connector.ProviderContext;
import org.apache.flink.types.RowKind;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;

/**
 * Finds the old values that a query needs and no operator keeps. It adds {@link StoredMatches} or lengthens a
 * {@link StateTtl} where that is possible, and reports the rest. From the sink to the sources, it follows the
 * columns in which a retraction must equal its row.
 */
final class StaleRows {
    private static final Logger LOG = LoggerFactory.getLogger(StaleRows.class);
    // Among the needed columns, it means that a join counts the rows, so each update needs a retraction.
    private static final int ROW_COUNT = -1;

    private final ReadableConfig job;
    private final Policy policy;
    private final Set<String> problems = new LinkedHashSet<>();
    // The operators whose state can grow with the number of events.
    private final Set<String> growing = new LinkedHashSet<>();
    // The joins that must store their matches, with the columns needed of each.
    private final Map<PlanNode, Set<Integer>> joins = new LinkedHashMap<>();
    // Several nodes can share an input.
    private final Set<Map.Entry<PlanNode, Set<Integer>>> visited = new HashSet<>();
    private final Set<PlanNode> scansWithoutOldRows = new HashSet<>();

    private StaleRows(ReadableConfig job, Policy policy) {
        this.job = job;
        this.policy = policy;
    }

    /** Mostly warns by default: such a query is correct if the values never change, which no plan shows. */
    static void prevent(
            ProviderContext context, DataStream<?> rows, MutationEncoder target, Configuration options) {
        var policy = Policy.of(options);
        var query = new StaleRows(rows.getExecutionEnvironment().getConfiguration(), policy);
        try {
            query.visitSink(PlanNode.ofSink(context, query.job), rows.getTransformation(), target.key());
            query.storeMatches(target.stream());
        } catch (RuntimeException error) {
            query.problems.add("Its plan could not be checked: " + error);
        }
        query.growing.forEach(name -> warn("The state of " + target.stream() + "'s query can grow with its "
                + "events. " + name + " ignores its state's TTL, because its rows can change at any time. To "
                + "let them expire, and accept stale rows, set 'sink.refuse-stale-rows' = 'false'."));
        if (query.problems.isEmpty()) {
            return;
        }
        String message = target.stream() + " could keep stale rows. " + String.join(" ", query.problems);
        checkArgument(policy != Policy.FAIL, message);
        checkArgument(policy == Policy.WARN || !query.isNewAndLacksOldRows(),
                message + " To accept stale rows, set 'sink.refuse-stale-rows' = 'false'.");
        warn(message);
    }

    private static void warn(String message) {
        LOG.warn(message);
        // Flink's SQL client and command line log only to a file. A name must not control their terminal.
        System.err.println("WARNING: " + message.replaceAll("\\p{Cc}", "?"));
    }

    /** Flink omits them because this sink takes upserts. The remedy adds state, so it needs a new job. */
    private boolean isNewAndLacksOldRows() {
        return !scansWithoutOldRows.isEmpty() && job.getOptional(SAVEPOINT_PATH).isEmpty();
    }

    private void storeMatches(String target) {
        joins.forEach((join, needed) -> {
            // Without retractions, the stored rows would never be removed.
            if (scansWithoutOldRows.stream().anyMatch(join.inputs().get(0)::reads)) {
                return;
            }
            var matches = StoredMatches.of(join);
            boolean feedsJoin = joins.keySet().stream().anyMatch(later -> later.inputs().get(0).reads(join));
            matches.addSink(target, needed, feedsJoin, policy);
            if (join.jobTtlMs() > 0 && policy != Policy.WARN
                    && RowLifetime.growsWithEvents(join.inputs().get(0))) {
                growing.add("Flink's " + join.kind());
            }
            if (matches.isKeyless()) {
                problems.add(join.get("description", String.class) + " has no keyed state, so it loses a "
                        + "row's match if the job is rescaled or another subtask gets the row's update. Use "
                        + "a regular join. For a synchronous lookup after a source, it is enough to both "
                        + "declare its primary key and set 'table.exec.source.cdc-events-duplicate' = "
                        + "'true'.");
            }
        });
    }

    private void visitSink(PlanNode sink, Transformation<?> last, int[] key) {
        keepRows(sink, () -> materializer(last));
        var input = sink.inputs().get(0);
        // The materializer finds a row by the query's key.
        int[] identity = sink.is("upsertMaterialize") ? sink.get("inputUpsertKey", int[].class) : key;
        visit(input, identity == null || identity.length == 0
                ? all(input) : toSet(IntStream.concat(IntStream.of(key), IntStream.of(identity))));
    }

    private void visit(PlanNode node, Set<Integer> needed) {
        if (!visited.add(Map.entry(node, needed))) {
            return;
        }
        keepRows(node, node::transformation);
        if (node.kind().startsWith("PythonGroup")) {
            PythonKeys.install(node.transformation());
        }
        if (node.passesRows()) {
            node.inputs().forEach(input -> visit(input, needed));
            return;
        }
        switch (node.kind()) {
            case "TableSourceScan" -> visitScan(node, needed);
            case "Calc", "AsyncCalc", "PythonCalc" -> visitCalc(node, needed);
            case "LookupJoin", "TemporalJoin" -> visitAsOfJoin(node, needed);
            case "Join" -> visitJoin(node, needed);
            case "MultiJoin" -> visitMultiJoin(node, needed);
            // The planner gives such a function the old rows if it asks for them.
            case "ProcessTableFunction" -> node.inputs().forEach(input -> visit(input, Set.of()));
            case "ChangelogNormalize" -> { /* It stores the source's rows. */ }
            // A window needs a retraction's own time, because the old one would be late.
            default -> node.inputs().forEach(input -> visit(input,
                    node.kind().contains("Window") ? toSet(repeatedColumns(input)) : all(input)));
        }
    }

    private void keepRows(PlanNode node, Supplier<Transformation<?>> step) {
        String name = "Flink's " + (node.kind().equals("Sink") ? "upsert materializer" : node.kind());
        for (int index = 0; index < node.inputs().size(); index++) {
            var input = node.inputs().get(index);
            long ttlMs = node.ttlMs(index);
            if (ttlMs == 0 || input.isInsertOnly()) {
                continue;
            }
            if (policy == Policy.WARN || !StateTtl.set(step.get(), index, RowLifetime.extend(ttlMs, input))) {
                problems.add(name + " stores rows that can change, and forgets them after its state's TTL. "
                        + "Unset that TTL" + (policy == Policy.WARN ? " or sink.refuse-stale-rows." : "."));
            } else if (RowLifetime.growsWithEvents(input)) {
                growing.add(name);
            }
        }
        if (node.kind().equals("TemporalJoin") && policy != Policy.WARN
                && !node.inputs().get(1).readsEvents()) {
            StateTtl.disableCleanup(node);
        }
    }

    /** The sink's node has no step yet, and the planner may add others after this one. */
    private static Transformation<?> materializer(Transformation<?> last) {
        boolean isKeyed = last instanceof OneInputTransformation<?, ?> step && step.getStateKeyType() != null;
        return isKeyed ? last : materializer(last.getInputs().get(0));
    }

    private void visitScan(PlanNode scan, Set<Integer> needed) {
        var mode = scan.source().getChangelogMode();
        if (!mode.contains(RowKind.UPDATE_AFTER) || mode.contains(RowKind.UPDATE_BEFORE)) {
            return;
        }
        var key = scan.primaryKey().orElseThrow();
        if (!toSet(key.stream().mapToInt(scan.columns()::indexOf).filter(index -> index >= 0))
                .containsAll(needed)) {
            scansWithoutOldRows.add(scan);
            problems.add("A join needs the old row when a row of " + scan.table() + " is updated, and that "
                    + "upsert source has none. Set 'table.exec.source.cdc-events-duplicate' = 'true'.");
        }
    }

    private void visitCalc(PlanNode calc, Set<Integer> needed) {
        var projection = calc.list("projection");
        var columns = toSet(needed.stream().flatMapToInt(index -> index == ROW_COUNT
                ? IntStream.of(index) : PlanNode.references(projection.get(index))));
        if (calc.has("condition")) {
            PlanNode.references(calc.get("condition", Object.class)).forEach(columns::add);
        }
        visit(calc.inputs().get(0), columns);
    }

    /** Such a join matches a retraction anew, possibly with another row or with none. */
    private void visitAsOfJoin(PlanNode join, Set<Integer> needed) {
        KeyOrderedLookup.install(join.transformation());
        var left = join.inputs().get(0);
        boolean emitsOneRow = join.joinType().equals("LEFT")
                && (join.kind().equals("TemporalJoin") || join.is("lookupKeyContainsPrimaryKey"));
        boolean needsMatch = !emitsOneRow || needed.stream().anyMatch(of -> of >= left.columns().size());
        // Flink 1.20 lacks the field. It stores one match for all rows with the same lookup key.
        boolean storesMatch = join.is("upsertMaterialize") && join.has("inputUpsertKey");
        if (!needsMatch || storesMatch || join.isInsertOnly()) {
            visit(left, needsMatch ? all(left) : needed);
        } else {
            joins.computeIfAbsent(join, first -> new HashSet<>()).addAll(needed);
            visit(left, toSet(IntStream.concat(repeatedColumns(left), IntStream.of(ROW_COUNT))));
        }
        join.inputs().stream().skip(1).forEach(versions -> visit(versions, Set.of()));
    }

    private void visitJoin(PlanNode join, Set<Integer> needed) {
        var columns = new HashSet<>(needed);
        PlanNode.references(join.get("joinSpec.nonEquiCondition", Object.class)).forEach(columns::add);
        for (int index = 0; index < 2; index++) {
            String side = index == 0 ? "left" : "right";
            var own = ofInput(join, index, columns, join.list(side + "UpsertKeys"));
            IntStream.of(join.get("joinSpec." + side + "Keys", int[].class)).forEach(own::add);
            if (join.joinType().matches(index == 0 ? "RIGHT|FULL" : "LEFT|FULL|SEMI|ANTI")) {
                own.add(ROW_COUNT);
            }
            visit(join.inputs().get(index), own);
        }
    }

    private void visitMultiJoin(PlanNode join, Set<Integer> needed) {
        var columns = new HashSet<>(needed);
        PlanNode.references(join.list("joinConditions")).forEach(columns::add);
        for (int index = 0; index < join.inputs().size(); index++) {
            var keys = (List<?>) join.list("inputUniqueKeys").get(index);
            var own = ofInput(join, index, columns, keys);
            if (((Enum<?>) join.list("joinTypes").get(index)).name().equals("LEFT")) {
                own.add(ROW_COUNT);
            }
            visit(join.inputs().get(index), own);
        }
    }

    /** One input's part of a join's columns. Without a key, the join's state compares whole rows. */
    private static Set<Integer> ofInput(PlanNode join, int index, Set<Integer> columns, List<?> keys) {
        int first = join.inputs().stream().limit(index).mapToInt(input -> input.columns().size()).sum();
        var own = all(join.inputs().get(index));
        if (keys != null && !keys.isEmpty()) {
            own.removeIf(column -> !columns.contains(first + column));
        }
        if (columns.contains(ROW_COUNT)) {
            own.add(ROW_COUNT);
        }
        return own;
    }

    private static Set<Integer> all(PlanNode node) {
        return toSet(IntStream.range(0, node.columns().size()));
    }

    private static Set<Integer> toSet(IntStream columns) {
        return columns.boxed().collect(Collectors.toCollection(HashSet::new));
    }
}
