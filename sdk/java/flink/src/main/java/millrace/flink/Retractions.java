package millrace.flink;

import java.lang.reflect.Field;
import java.util.Arrays;
import java.util.Objects;
import java.util.Optional;
import java.util.regex.Pattern;
import java.util.stream.Stream;
import org.apache.flink.api.common.functions.FilterFunction;
import org.apache.flink.api.dag.Transformation;
import org.apache.flink.streaming.api.operators.SimpleOperatorFactory;
import org.apache.flink.streaming.api.transformations.OneInputTransformation;
import org.apache.flink.streaming.api.transformations.PartitionTransformation;
import org.apache.flink.streaming.api.transformations.TwoInputTransformation;
import org.apache.flink.streaming.api.transformations.UnionTransformation;
import org.apache.flink.table.data.RowData;

/**
 * Gives the joins and filters before a sink the old row of each update. Flink's planner omits it for an
 * upsert sink, so a join whose condition rejects the new row would leave the old one in the target.
 *
 * <p>It sets private fields of the planned operators, which keeps the job's graph. A sink that asked for all
 * changelog kinds would change the ids of operators in savepoints. Flink 2.2 would also omit its upsert
 * materializer, which a target needs if its key is not the query's.
 */
final class Retractions {
    private static final Pattern REJECTS_ROWS =
            Pattern.compile("(?s)(Lookup|Temporal|Multi)?Join\\(|\\w*Correlate|\\w*Calc\\(.*, where=");
    private static final Pattern FORWARDS_ROWS = Pattern.compile("\\w*Calc\\(|ConstraintEnforcer"
            + "|SinkMaterializer|StreamRecordTimestampInserter|(MiniBatch|Watermark)Assigner"
            + "|(Window|MLPredict|VectorSearch)TableFunction");

    private Retractions() {}

    static void enable(Transformation<?> sinkInput) {
        try {
            visit(sinkInput, false);
            for (var step : sinkInput.getTransitivePredecessors()) {
                if (isTemporalJoin(step) && step instanceof TwoInputTransformation<?, ?, ?> join
                        && join.getOperatorFactory() instanceof SimpleOperatorFactory<?> planned
                        && isPlannedAsUpserts(join.getInput2(), false)) {
                    field(join, "operatorFactory").orElseThrow()
                            .set(join, new TemporalJoinFactory<>(planned));
                }
            }
        } catch (IllegalAccessException error) {
            throw new IllegalStateException("cannot enable retractions in this release of Flink", error);
        }
    }

    private static void visit(Transformation<?> step, boolean needsOldRows) throws IllegalAccessException {
        String text = QueryPaths.describe(step);
        boolean rejectsRows = REJECTS_ROWS.matcher(text).lookingAt();
        if (rejectsRows || FORWARDS_ROWS.matcher(text).lookingAt()
                || step instanceof PartitionTransformation || step instanceof UnionTransformation) {
            for (var input : isTemporalJoin(step) ? step.getInputs().subList(0, 1) : step.getInputs()) {
                visit(input, needsOldRows || rejectsRows);
            }
        } else if (needsOldRows && step instanceof OneInputTransformation<?, ?> one
                && one.getOperatorFactory() instanceof SimpleOperatorFactory<?> factory) {
            emitOldRows(factory.getOperator(), text);
        }
    }

    private static void emitOldRows(Object operator, String text) throws IllegalAccessException {
        // The second name is that of mini-batch operators.
        var function = field(operator, "userFunction").or(() -> field(operator, "function"));
        if (text.startsWith("DropUpdateBefore")) {
            function.orElseThrow().set(operator, new KeepAll());
            return;
        }
        // Aggregates, ranks, deduplications and changelog normalizers have this flag.
        Object producer = function.isPresent() ? function.get().get(operator) : operator;
        var flag = field(producer, "generateUpdateBefore");
        if (flag.isPresent()) {
            flag.get().setBoolean(producer, true);
        }
    }

    private static boolean isTemporalJoin(Transformation<?> step) {
        return QueryPaths.describe(step).startsWith("TemporalJoin");
    }

    /** The planner gives a versioned table old rows only if a filter needs them. */
    private static boolean isPlannedAsUpserts(Transformation<?> step, boolean isFiltered) {
        String text = QueryPaths.describe(step);
        if (OperatorIds.isKeyed(step)) {
            return !isFiltered;
        }
        boolean rejectsRows = isFiltered || REJECTS_ROWS.matcher(text).lookingAt();
        return text.startsWith("DropUpdateBefore")
                || step.getInputs().size() == 1 && isPlannedAsUpserts(step.getInputs().get(0), rejectsRows);
    }

    /** The object's class and its superclasses. */
    static Stream<Class<?>> classes(Object object) {
        return Stream.iterate(object.getClass(), Objects::nonNull, Class::getSuperclass);
    }

    private static Optional<Field> field(Object owner, String name) {
        var found = classes(owner).flatMap(type -> Arrays.stream(type.getDeclaredFields()))
                .filter(field -> field.getName().equals(name)).findFirst();
        found.ifPresent(field -> field.setAccessible(true));
        return found;
    }

    private static final class KeepAll implements FilterFunction<RowData> {
        private static final long serialVersionUID = 1;

        @Override
        public boolean filter(RowData row) {
            return true;
        }
    }
}
