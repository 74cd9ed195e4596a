package millrace.client;

import io.grpc.CallOptions;
import io.grpc.ClientCall;
import io.grpc.ManagedChannel;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.Status;
import io.grpc.StatusRuntimeException;
import java.util.Optional;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.TimeUnit;

/** One streaming call. Unlike gRPC's blocking iterator, it notices a silent node. */
final class StreamingCall<Q, R> extends ClientCall.Listener<R> {
    private static final int RESPONSES_AHEAD_MAX = 8;

    final ManagedChannel channel;
    private final ClientCall<Q, R> call;
    // An empty item follows the last response.
    private final BlockingQueue<Optional<R>> responses = new LinkedBlockingQueue<>();
    private volatile StatusRuntimeException failure;

    StreamingCall(ManagedChannel channel, MethodDescriptor<Q, R> method, Q request) {
        this.channel = channel;
        call = channel.newCall(method, CallOptions.DEFAULT);
        call.start(this, new Metadata());
        call.sendMessage(request);
        call.halfClose();
        call.request(RESPONSES_AHEAD_MAX);
    }

    /** Returns null at the end. */
    R next(long waitMs) {
        Optional<R> response;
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
        call.cancel("the call is closed", null);
    }

    @Override
    public void onMessage(R response) {
        responses.add(Optional.of(response));
    }

    @Override
    public void onClose(Status status, Metadata trailers) {
        failure = status.isOk() ? null : status.asRuntimeException(trailers);
        responses.add(Optional.empty());
    }
}
