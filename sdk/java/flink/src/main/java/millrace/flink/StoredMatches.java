package millrace.flink;

import static org.apache.flink.util.Preconditions.checkState;

import java.io.Serializable;
import java.util.List;
import java.util.Optional;
import java.util.Set;
import java.util.TreeSet;
import java.util.function.Supplier;
import java.util.stream.IntStream;
import millrace.flink.MissingMatches.Policy;
import org.apache.flink.api.dag.Transformation;
import org.apache.flink.streaming.api.graph.StreamConfig;
import org.apache.flink.streaming.api.operators.AbstractStreamOperator;
import org.apache.flink.streaming.api.operators.StreamFlatMap;
import org.apache.flink.streaming.runtime.tasks.StreamTask;
import org.apache.flink.table.data.RowData;
import org.apache.flink.table.runtime.typeutils.RowDataSerializer;
import org.apache.flink.table.types.logical.RowType;
import org.apache.flink.types.RowKind;

/**
 * Makes a lookup or temporal join retract the rows that it emitted. Flink joins a retraction anew, so it
 * gets another match, or none, if the right table has changed. The {@link ChainHead} stores the rows, or
 * else the lookup itself, if need be in a {@link SubtaskState}.
 */
final class StoredMatches implements Serializable {
    private static final long serialVersionUID = 1;

    private final long jobTtlMs;
    private final long extendedTtlMs;
    private final RowType type;
    private final int leftCount;
    private final boolean isTemporal;
    private final boolean isOuter;
    private final int[] identity;
    private final boolean hasKey;
    private final transient Transformation<?> stateOwner;
    private final boolean isKeyless;
    // Later operators need a retraction to equal its row in these columns.
    private final TreeSet<Integer> needed = new TreeSet<>();
    // The needed columns of the right side in which a new match would give a wrong result.
    private final TreeSet<Integer> compared = new TreeSet<>();
    private String stateName;
    private Policy policy = Policy.WARN;
    private transient EmittedRows emitted;
    private transient MissingMatches missing;

    private StoredMatches(PlanNode join, Optional<ChainHead> head) {
        var left = join.inputs().get(0);
        jobTtlMs = join.jobTtlMs();
        extendedTtlMs = RowLifetime.extend(jobTtlMs, left);
        stateOwner = head.isPresent() ? head.get().step() : join.transformation();
        isKeyless = head.isEmpty() && !OperatorIds.hasPlannedKey(stateOwner);
        type = join.type();
        leftCount = left.columns().size();
        isTemporal = join.kind().equals("TemporalJoin");
        isOuter = join.joinType().equals("LEFT");
        identity = RowIdentity.repeatedColumns(left).toArray();
        hasKey = RowIdentity.hasKey(left, IntStream.of(identity).boxed().toList());
    }

    /** Makes the join store its matches, unless it already does for another sink. */
    static StoredMatches of(PlanNode join) {
        var step = join.transformation();
        if (OutputFactory.of(step).matches != null) {
            return OutputFactory.of(step).matches;
        }
        var head = ChainHead.of(join);
        head.ifPresentOrElse(ChainHead::addKeyIfAbsent, () -> SubtaskState.reserveMemory(step));
        var factory = OutputFactory.of(step);
        factory.matches = new StoredMatches(join, head);
        factory.matches.emitForEachLeftRow(factory);
        factory.install(step);
        return factory.matches;
    }

    /** @param feedsJoin if so, the columns may be needed only to find that join's stored matches */
    void addSink(String target, Set<Integer> columns, boolean feedsJoin, Policy wanted) {
        columns.stream().filter(column -> column >= 0).forEach(needed::add);
        columns.stream().filter(column -> column >= leftCount && !feedsJoin).forEach(compared::add);
        policy = wanted.compareTo(policy) > 0 ? wanted : policy;
        nameState(target);
    }

    boolean isKeyless() {
        return isKeyless;
    }

    /** Runs before the join's operator is created. */
    void configure(StreamConfig join) {
        if (isKeyless) {
            SubtaskState.enable(join);
        }
    }

    /** Not at the first row: an idle subtask must remove outdated matches too. */
    void openIfKeyless(AbstractStreamOperator<?> lookup) throws Exception {
        if (isKeyless) {
            openState(lookup);
            new SubtaskState(lookup).removeOtherKeys(stateName, emitted);
        }
    }

    /** Returns the rows to emit in place of the operator's output. */
    List<RowData> correct(StreamTask<?, ?> task, Object output) throws Exception {
        if (emitted == null) {
            openState((AbstractStreamOperator<?>) Fields.read(task, "mainOperator"));
        }
        var joined = output instanceof Joined lookup ? lookup : ofTemporalJoin((RowData) output);
        var kind = joined.left().getRowKind();
        if (kind == RowKind.INSERT || kind == RowKind.UPDATE_AFTER) {
            var rows = joined.rows().call();
            emitted.add(joined.left(), rows);
            return rows;
        }
        // The oldest result is right for equal rows with a key: they are versions of one row, whose changes
        // an exchange has reordered. A lookup may see any later match, so the newer ones suit all equal rows.
        var stored = emitted.retract(joined.left(), leftCount, !isTemporal || hasKey);
        if (stored.isEmpty()) {
            missing.report();
            return joined.rows().call();
        }
        // If no value of the match matters, an update's new row can replace the old one.
        if (missing.needsComparison() && (kind == RowKind.DELETE || !compared.isEmpty())
                && !emitted.includesAll(joined.rows().call(), stored.get(), compared)) {
            missing.recordChange();
        }
        return stored.get();
    }

    private void openState(AbstractStreamOperator<?> owner) throws Exception {
        var state = owner.getKeyedStateBackend();
        checkState(state != null, "the job's operator chaining differs from that of its table config");
        long ttlMs = jobTtlMs == 0 || policy == Policy.WARN ? jobTtlMs : extendedTtlMs;
        emitted = new EmittedRows(state, stateName, ttlMs, type, identity, sourceKey(owner), needed);
        missing = new MissingMatches(owner, stateName, policy, isKeyless);
    }

    /** A chained source tells rows apart even if the query does not read their key. */
    private static Supplier<String> sourceKey(Object operator) {
        Object function = operator instanceof StreamFlatMap<?, ?> flatMap ? flatMap.getUserFunction() : null;
        Object source = function instanceof TypedChangelog typed ? typed.fold() : function;
        return source instanceof FoldRows fold ? fold::currentKey : () -> "";
    }

    /** A shared join takes the lowest name of its targets, so the order of the inserts does not matter. */
    private void nameState(String target) {
        var owner = OutputFactory.of(stateOwner);
        owner.install(stateOwner);
        String name = "matches of " + target;
        while (!owner.stateNames.add(name)) {
            name += "+";
        }
        if (stateName == null || name.compareTo(stateName) < 0) {
            stateName = name;
        }
    }

    /** Also for a left row without a match, because it may have had one, or may get one. */
    private void emitForEachLeftRow(OutputFactory join) {
        if (isTemporal) {
            Fields.write(join.operator(), "isLeftOuterJoin", true);
        } else {
            LookupFunctions.install(join, new RowDataSerializer(type));
        }
    }

    /** A match has at least its key, so a row without one has only nulls on the right. */
    private Joined ofTemporalJoin(RowData row) {
        boolean isPadded = IntStream.range(leftCount, row.getArity()).allMatch(row::isNullAt);
        return new Joined(row, () -> isPadded && !isOuter ? List.of() : List.of(row));
    }
}
