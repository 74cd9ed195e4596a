package millrace.flink;

import static millrace.flink.MillraceOptions.REFUSE_STALE;

import java.util.List;
import org.apache.flink.api.common.state.ListState;
import org.apache.flink.api.common.state.ListStateDescriptor;
import org.apache.flink.api.common.typeutils.base.IntSerializer;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.runtime.execution.SuppressRestartsException;
import org.apache.flink.streaming.api.operators.AbstractStreamOperator;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;

/**
 * Decides whether a join may go on without a row's {@link StoredMatches}. Joining the row anew is right as
 * long as matches do not change, so by default only a job that has seen one change fails.
 */
final class MissingMatches {
    private static final Logger LOG = LoggerFactory.getLogger(MissingMatches.class);
    private static final String MISSING = "An updated or deleted row is not among the %s, so that target "
            + "could keep stale rows. The row is older than the scan's start, release 0.4.0 or another "
            + "subtask joined it, or its matches have expired or were dropped by a restore.";
    private static final String RESCALED = "Rescaling drops the %s, and this job has seen matches change, "
            + "so that target could keep stale rows. Restore the job with parallelism %s.";

    private final String name;
    private final Policy policy;
    private final int parallelism;
    // A subtask that has seen a match change stores its parallelism. Savepoints depend on this layout.
    private final ListState<Integer> changes;
    private boolean hasSeenChange;
    private boolean hasWarned;

    /** @param isKeyless whether a rescaling drops the matches */
    MissingMatches(AbstractStreamOperator<?> owner, String name, Policy policy, boolean isKeyless)
            throws Exception {
        this.name = name;
        this.policy = policy;
        parallelism = owner.getRuntimeContext().getTaskInfo().getNumberOfParallelSubtasks();
        changes = owner.getOperatorStateBackend()
                .getListState(new ListStateDescriptor<>("changes in " + name, IntSerializer.INSTANCE));
        for (int earlier : changes.get()) {
            if (isKeyless && earlier != parallelism && policy != Policy.WARN) {
                throw failure(RESCALED.formatted(name, earlier));
            }
            hasSeenChange = true;
        }
        if (hasSeenChange) {
            recordChange();
        }
    }

    /** Whether it is worth a lookup to compare a stored match with the current one. */
    boolean needsComparison() {
        return policy == Policy.FAIL_AFTER_CHANGE && !hasSeenChange;
    }

    void recordChange() throws Exception {
        hasSeenChange = true;
        changes.update(List.of(parallelism));
    }

    /** Fails, or warns once. */
    void report() {
        if (policy == Policy.FAIL || policy == Policy.FAIL_AFTER_CHANGE && hasSeenChange) {
            throw failure(MISSING.formatted(name));
        }
        if (!hasWarned) {
            hasWarned = true;
            LOG.warn(MISSING.formatted(name));
        }
    }

    /** A restart would fail again, or forget a change that no checkpoint has. */
    private static SuppressRestartsException failure(String message) {
        return new SuppressRestartsException(new IllegalStateException(message
                + " To accept stale rows, set 'sink.refuse-stale-rows' = 'false' on each sink of the join."));
    }

    /** From the most lenient to the strictest. */
    enum Policy {
        WARN, FAIL_AFTER_CHANGE, FAIL;

        static Policy of(Configuration options) {
            return options.getOptional(REFUSE_STALE).map(refuses -> refuses ? FAIL : WARN)
                    .orElse(FAIL_AFTER_CHANGE);
        }
    }
}
