package millrace.client;

import io.grpc.Deadline;
import java.time.Duration;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.TimeUnit;

/** The deadline and backoff of one call or transaction. */
final class Retries {
    private static final long PAUSE_MS_MAX = 500;
    // A node ends a call after about 30 s.
    private static final long ATTEMPT_MS_MAX = 40_000;

    private final Deadline deadline;
    private long attemptMs;
    private long pauseMs = 4;

    Retries(Duration timeout, Duration attemptTimeout) {
        deadline = Deadline.after(timeout.toMillis(), TimeUnit.MILLISECONDS);
        attemptMs = attemptTimeout.toMillis();
    }

    /** The time for the next attempt, which is not positive after the deadline. */
    long attemptMs() {
        return Math.min(attemptMs, deadline.timeRemaining(TimeUnit.MILLISECONDS));
    }

    /** Waits for the next attempt, or throws the error if there is none. */
    void pauseOrThrow(MillraceException error) {
        if (!error.isRetryable()) {
            throw error;
        }
        try {
            Thread.sleep(ThreadLocalRandom.current().nextLong(pauseMs));
        } catch (InterruptedException interrupt) {
            throw MillraceException.interrupted().withOutcomeUnknown(error.isOutcomeUnknown());
        }
        if (attemptMs() <= 0) {
            throw error;
        }
        pauseMs = Math.min(2 * pauseMs, PAUSE_MS_MAX);
        // The call may be slow on every node.
        if (error.code().equals("timed_out") && attemptMs < ATTEMPT_MS_MAX) {
            attemptMs *= 2;
        }
    }
}
