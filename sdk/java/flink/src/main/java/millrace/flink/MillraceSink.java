package millrace.flink;

import static millrace.flink.MillraceOptions.COMMIT_BYTES_MAX;
import static millrace.flink.MillraceOptions.SINK_NAME;
import static org.apache.flink.util.Preconditions.checkArgument;

import java.util.concurrent.atomic.AtomicInteger;
import org.apache.flink.api.common.functions.RichMapFunction;
import org.apache.flink.api.common.typeinfo.Types;
import org.apache.flink.api.dag.Transformation;
import org.apache.flink.api.java.tuple.Tuple2;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.configuration.MemorySize;
import org.apache.flink.streaming.api.datastream.DataStream;
import org.apache.flink.streaming.api.datastream.DataStreamSink;
import org.apache.flink.streaming.api.functions.sink.v2.DiscardingSink;
import org.apache.flink.streaming.api.transformations.UnionTransformation;

/** Writes exactly once, in one task. Savepoints depend on the number and the chaining of these operators. */
public final class MillraceSink {
    // Leaves room below the 48 MiB of a transaction for the overhead of its records.
    private static final MemorySize COMMIT_BYTES_LIMIT = MemorySize.ofMebiBytes(20);

    private MillraceSink() {}

    /** Creates missing streams and tables. The job fails if mutations of one key come from two subtasks. */
    public static DataStreamSink<Void> write(DataStream<Mutation> mutations, Configuration options) {
        String name = checkOptions(options);
        var labelled = label(mutations, new AtomicInteger());
        // The id ties the state to the name, and makes Flink refuse two sinks of one name.
        return labelled.transform("Millrace " + name, Types.VOID, new SinkOperator(options).after(mutations))
                .forceNonParallel().uid("millrace-sink-" + name)
                .sinkTo(new DiscardingSink<>()).setParallelism(1);
    }

    /** Returns the sink's name. */
    static String checkOptions(Configuration options) {
        MillraceOptions.checkConnection(options);
        String name = options.getOptional(SINK_NAME).orElse("");
        checkArgument(!name.isEmpty(), "a sink needs a sink.name that no other sink has");
        var commitBytes = options.get(COMMIT_BYTES_MAX);
        checkArgument(commitBytes.compareTo(COMMIT_BYTES_LIMIT) <= 0,
                "sink.commit-bytes-max (%s) must be at most %s", commitBytes, COMMIT_BYTES_LIMIT);
        return name;
    }

    /** Adds the number of the sending subtask. The inputs of a union may differ in parallelism. */
    @SuppressWarnings("unchecked")
    private static DataStream<Tuple2<Integer, Mutation>> label(
            DataStream<Mutation> mutations, AtomicInteger inputs) {
        if (mutations.getTransformation() instanceof UnionTransformation<Mutation> union) {
            var flink = mutations.getExecutionEnvironment();
            return union.getInputs().stream()
                    .map(input -> label(new DataStream<>(flink, (Transformation<Mutation>) input), inputs))
                    .reduce((left, right) -> left.union(right)).orElseThrow();
        }
        int first = inputs.getAndIncrement() * Transformation.UPPER_BOUND_MAX_PARALLELISM;
        return mutations.map(new AddSubtask(first), Types.TUPLE(Types.INT, mutations.getType()))
                .name("Add subtask").setParallelism(mutations.getParallelism());
    }

    private static final class AddSubtask extends RichMapFunction<Mutation, Tuple2<Integer, Mutation>> {
        private static final long serialVersionUID = 1;

        private final int first;

        AddSubtask(int first) {
            this.first = first;
        }

        @Override
        public Tuple2<Integer, Mutation> map(Mutation mutation) {
            return Tuple2.of(first + getRuntimeContext().getTaskInfo().getIndexOfThisSubtask(), mutation);
        }
    }
}
