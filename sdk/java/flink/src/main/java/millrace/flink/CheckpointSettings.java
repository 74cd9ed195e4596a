package millrace.flink;

import static org.apache.flink.util.Preconditions.checkState;

import java.time.Duration;
import org.apache.flink.api.common.RuntimeExecutionMode;
import org.apache.flink.api.common.functions.RuntimeContext;
import org.apache.flink.configuration.CheckpointingOptions;
import org.apache.flink.configuration.ConfigOption;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.configuration.ExecutionOptions;
import org.apache.flink.core.execution.CheckpointingMode;
import org.apache.flink.streaming.api.environment.StreamExecutionEnvironment;
import org.apache.flink.streaming.api.operators.StreamingRuntimeContext;

/** Refuses settings of Flink that would silently break the connector's guarantees. */
final class CheckpointSettings {
    private CheckpointSettings() {}

    /** Returns a source's options with {@link MillraceOptions#HAS_CHECKPOINTS}. */
    static Configuration addTo(Configuration options, StreamExecutionEnvironment flink) {
        boolean hasCheckpoints = flink.getCheckpointConfig().isCheckpointingEnabled();
        return options.clone().set(MillraceOptions.HAS_CHECKPOINTS, hasCheckpoints);
    }

    static void requireAligned(RuntimeContext task) {
        requireAligned(((StreamingRuntimeContext) task).getJobConfiguration());
    }

    static void requireAligned(Configuration job) {
        if (hasCheckpoints(job)) {
            String reason = "or operators would take a checkpoint in the middle of a version";
            require(job, CheckpointingOptions.ENABLE_UNALIGNED, false, reason);
            requireExactlyOnce(job, reason);
        }
    }

    static void requireStreaming(Configuration job) {
        require(job, ExecutionOptions.RUNTIME_MODE, RuntimeExecutionMode.STREAMING,
                "or Flink's sort would reorder the changes of a row");
    }

    static void requireForSink(Configuration job) {
        checkState(hasCheckpoints(job),
                "the Millrace sink needs streaming mode and execution.checkpointing.interval");
        requireExactlyOnce(job, "or the sink would repeat rows");
        require(job, CheckpointingOptions.ENABLE_CHECKPOINTS_AFTER_TASKS_FINISH, true,
                "or the sink would lose its last rows");
    }

    private static boolean hasCheckpoints(Configuration job) {
        return job.get(ExecutionOptions.RUNTIME_MODE) != RuntimeExecutionMode.BATCH
                && job.get(CheckpointingOptions.CHECKPOINTING_INTERVAL, Duration.ZERO).toMillis() > 0;
    }

    private static void requireExactlyOnce(Configuration job, String reason) {
        require(job, CheckpointingOptions.CHECKPOINTING_CONSISTENCY_MODE, CheckpointingMode.EXACTLY_ONCE,
                reason);
    }

    private static <T> void require(Configuration job, ConfigOption<T> option, T needed, String reason) {
        T value = job.get(option);
        checkState(needed.equals(value), "%s (%s) must be %s, %s", option.key(), value, needed, reason);
    }
}
