package millrace.client;

import io.grpc.CallOptions;
import io.grpc.ClientCall;
import io.grpc.ManagedChannel;
import io.grpc.Metadata;
import io.grpc.Status;
import io.grpc.StatusRuntimeException;
import java.util.Optional;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.TimeUnit;
import millrace.v1.MillraceGrpc;
import millrace.v1.PullRequest;
import millrace.v1.PullResponse;

/** One streaming call. Unlike gRPC's blocking iterator, it notices a silent node. */
final class PullCall extends ClientCall.Listener<PullResponse> {
    private static final int RESPONSES_AHEAD_MAX = 8;

    final ManagedChannel channel;
    private final ClientCall<PullRequest, PullResponse> call;
    // An empty item follows the last response.
    private final BlockingQueue<Optional<PullResponse>> responses = new LinkedBlockingQueue<>();
    private volatile StatusRuntimeException failure;

    PullCall(ManagedChannel channel, PullRequest request) {
        this.channel = channel;
        call = channel.newCall(MillraceGrpc.getPullMethod(), CallOptions.DEFAULT);
        call.start(this, new Metadata());
        call.sendMessage(request);
        call.halfClose();
        call.request(RESPONSES_AHEAD_MAX);
    }

    /** Returns null at the end. */
    PullResponse next(long waitMs) {
        Optional<PullResponse> response;
        try {
            response = responses.poll(waitMs, TimeUnit.MILLISECONDS);
        } catch (InterruptedException interrupt) {
            throw MillraceException.interrupted();
        }
        if (response == null) {
            throw MillraceException.retryable("timed_out", "the node sent nothing for " + waitMs + " ms");
        }
        if (response.isEmpty() && failure != null) {
            throw MillraceException.from(failure).withOutcomeUnknown(false);
        }
        call.request(1);
        return response.orElse(null);
    }

    synchronized void cancel() {
        call.cancel("the pull is closed", null);
    }

    @Override
    public void onMessage(PullResponse response) {
        responses.add(Optional.of(response));
    }

    @Override
    public void onClose(Status status, Metadata trailers) {
        failure = status.isOk() ? null : status.asRuntimeException(trailers);
        responses.add(Optional.empty());
    }
}
