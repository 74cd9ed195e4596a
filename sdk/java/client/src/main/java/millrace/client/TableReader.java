package millrace.client;

import millrace.v1.MillraceGrpc;
import millrace.v1.ReadTablesRequest;
import millrace.v1.ReadTablesResponse;

/** The rows of tables at one version, and then whole transactions. Only {@link #close} is thread-safe. */
public final class TableReader implements AutoCloseable {
    private static final long HEARTBEAT_MS = 1000;

    private final Nodes nodes;
    private final ReadTablesRequest.Builder request;
    private volatile StreamingCall<ReadTablesRequest, ReadTablesResponse> call;
    private volatile boolean isClosed;
    private boolean hasEnded;
    // Whether events were returned after the last commit. Another call may give different ones.
    private boolean hasUncommitted;

    TableReader(Nodes nodes, ReadTablesRequest request) {
        this.nodes = nodes;
        this.request = request.toBuilder();
    }

    /**
     * Waits for the next event, or returns null at the end of a reader that does not follow. If a node fails
     * right after a commit, it continues on another. After an exception, discard the events since the last
     * commit; another call continues at that commit.
     */
    public ReadTablesResponse next() {
        var retries = nodes.retries();
        while (!hasEnded) {
            if (call == null) {
                var method = MillraceGrpc.getReadTablesMethod();
                call = new StreamingCall<>(nodes.current(), method, request.build());
            }
            try {
                var event = receive(HEARTBEAT_MS + Math.max(0, retries.attemptMs()));
                if (event.getSerializedSize() > 0) {
                    return take(event);
                }
                retries = nodes.retries();
            } catch (MillraceException error) {
                failOver(error, retries);
            }
        }
        return null;
    }

    /** A waiting {@link #next} fails with {@code canceled}. */
    @Override
    public void close() {
        isClosed = true;
        var open = call;
        if (open != null) {
            open.cancel();
        }
    }

    private ReadTablesResponse receive(long waitMs) {
        if (isClosed) {
            throw MillraceException.permanent("canceled", "the reader is closed");
        }
        var event = call.next(waitMs);
        if (event == null) {
            throw MillraceException.retryable("transport", "the node ended the call early");
        }
        return event;
    }

    private ReadTablesResponse take(ReadTablesResponse event) {
        hasUncommitted = !event.hasCommit();
        if (event.hasCommit()) {
            request.setResume(event.getCommit().getPosition()).clearAfter().clearAt();
            hasEnded = event.getCommit().getDone();
        }
        return event;
    }

    private void failOver(MillraceException error, Retries retries) {
        var failed = call;
        failed.cancel();
        call = null;
        boolean isInsideCommit = hasUncommitted;
        hasUncommitted = false;
        nodes.failOver(failed.channel, error, retries);
        if (isInsideCommit) {
            throw error;
        }
    }
}
