package millrace.flink;

import static org.apache.flink.configuration.PipelineOptions.OPERATOR_CHAINING;
import static org.apache.flink.configuration.PipelineOptions.OPERATOR_CHAINING_CHAIN_OPERATORS_WITH_DIFFERENT_MAX_PARALLELISM;
import static org.apache.flink.runtime.state.KeyGroupRangeAssignment.DEFAULT_LOWER_BOUND_MAX_PARALLELISM;

import java.util.Optional;
import java.util.regex.Pattern;
import java.util.stream.Stream;
import org.apache.flink.api.dag.Transformation;
import org.apache.flink.streaming.api.transformations.OneInputTransformation;
import org.apache.flink.streaming.api.transformations.PartitionTransformation;
import org.apache.flink.streaming.api.transformations.UnionTransformation;
import org.apache.flink.streaming.runtime.partitioner.KeyGroupStreamPartitioner;
import org.apache.flink.table.data.RowData;
import org.apache.flink.table.runtime.keyselector.RowDataKeySelector;

/**
 * The first step of a join's operator chain, which keeps the join's {@link StoredMatches} in keyed state. A
 * new operator, an exchange inside a chain, or a uid would change the ids of other operators in savepoints.
 */
record ChainHead(PlanNode node, Transformation<?> step) {
    // These emit a row after the chain's key has changed.
    private static final Pattern DEFERS_ROWS = Pattern.compile("Async|Python");

    /** Empty unless the head has a key or can get one. */
    static Optional<ChainHead> of(PlanNode node) {
        Transformation<?> step = node.transformation();
        if (node.kind().equals("TableSourceScan")) {
            boolean isOwn = node.source() instanceof TypedSource || node.source() instanceof SqlSource;
            return Stream.concat(Stream.of(step), step.getInputs().stream())
                    .filter(last -> isOwn && OperatorIds.hasPlannedKey(last)).findFirst()
                    .map(keyed -> new ChainHead(node, keyed));
        }
        boolean isKeyed = isKeyed(step);
        if (!isKeyed && !(step instanceof OneInputTransformation && node.inputs().size() == 1)
                || DEFERS_ROWS.matcher(OutputFactory.of(step).operator().getClass().getName()).find()) {
            return Optional.empty();
        }
        var head = new ChainHead(node, step);
        if (!isKeyed && head.input() instanceof PartitionTransformation) {
            return head.exchangeKey().map(key -> head);
        }
        if (isKeyed || head.input() instanceof UnionTransformation || !node.job().get(OPERATOR_CHAINING)) {
            return Optional.of(head);
        }
        return of(node.inputs().get(0)).filter(first -> first.isChainedTo(step));
    }

    /** Partitions the head's input, so that a row and its retraction arrive under one key. */
    @SuppressWarnings("unchecked")
    void addKeyIfAbsent() {
        if (isKeyed(step)) {
            return;
        }
        var head = (OneInputTransformation<RowData, ?>) step;
        var planned = exchangeKey();
        var key = planned.orElseGet(() -> MatchKey.ofStableColumns(node.inputs().get(0)));
        if (planned.isEmpty()) {
            var partitioner = new KeyGroupStreamPartitioner<>(key, DEFAULT_LOWER_BOUND_MAX_PARALLELISM);
            var input = (Transformation<RowData>) head.getInputs().get(0);
            Fields.write(head, "input", new PartitionTransformation<>(input, partitioner));
        }
        head.setStateKeySelector(key);
        head.setStateKeyType(key.type());
    }

    private static boolean isKeyed(Transformation<?> step) {
        return OperatorIds.hasPlannedKey(step) || MatchKey.isOf(step);
    }

    private boolean isChainedTo(Transformation<?> later) {
        return step.getParallelism() == later.getParallelism()
                && (step.getMaxParallelism() == later.getMaxParallelism()
                        || node.job().get(OPERATOR_CHAINING_CHAIN_OPERATORS_WITH_DIFFERENT_MAX_PARALLELISM));
    }

    /** A lookup table may depend on any other kind of partitioning, so that must stay as it is. */
    private Optional<MatchKey> exchangeKey() {
        return input() instanceof PartitionTransformation<?> exchange
                && exchange.getPartitioner() instanceof KeyGroupStreamPartitioner<?, ?> byKey
                && Fields.read(byKey, "keySelector") instanceof RowDataKeySelector key
                ? Optional.of(new MatchKey(key, key.getProducedType())) : Optional.empty();
    }

    private Transformation<?> input() {
        var input = step.getInputs().get(0);
        return Retractions.isSideOutput(input) ? input.getInputs().get(0) : input;
    }
}
