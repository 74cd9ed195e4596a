package millrace.client;

import io.grpc.CallOptions;
import io.grpc.Grpc;
import io.grpc.ManagedChannel;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.StatusRuntimeException;
import io.grpc.stub.ClientCalls;
import io.grpc.stub.MetadataUtils;
import java.net.ConnectException;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicInteger;
import millrace.v1.CommitRequest;
import millrace.v1.ReadRequest;

/** Sends calls to one node until it fails, and then to the next. */
final class Nodes {
    private static final int RESPONSE_BYTES_MAX = 64 << 20;

    private final List<ManagedChannel> channels = new ArrayList<>();
    private final AtomicInteger current = new AtomicInteger();
    private final Duration timeout;
    private final Duration attemptTimeout;

    Nodes(ClientBuilder options) {
        timeout = options.timeout;
        attemptTimeout = options.attemptTimeout;
        var credentials = options.credentials();
        var headers = new Metadata();
        headers.merge(options.headers);
        try {
            for (String address : options.addresses) {
                var channel = Grpc.newChannelBuilder(address, credentials)
                        .maxInboundMessageSize(RESPONSE_BYTES_MAX)
                        .intercept(MetadataUtils.newAttachHeadersInterceptor(headers));
                if (options.tlsName != null) {
                    channel.overrideAuthority(options.tlsName);
                }
                channels.add(channel.build());
            }
        } catch (RuntimeException error) {
            close();
            throw MillraceException.permanent("bad_config", error.getMessage());
        }
    }

    <Q, R> R read(MethodDescriptor<Q, R> method, Q request, Retries retries) {
        return call(method, request, retries, false);
    }

    /** The request must be a deletion, or idempotent by its id or by nature. */
    <Q, R> R write(MethodDescriptor<Q, R> method, Q request, Retries retries) {
        return call(method, request, retries, true);
    }

    Retries retries() {
        return new Retries(timeout, attemptTimeout);
    }

    ManagedChannel current() {
        return channels.get(current.get());
    }

    /** Prepares another attempt after an error on this channel, or throws. */
    void failOver(ManagedChannel failed, MillraceException error, Retries retries) {
        if (failed.isShutdown()) {
            throw MillraceException.permanent("canceled", "the client is closed")
                    .withOutcomeUnknown(error.isOutcomeUnknown());
        }
        int index = channels.indexOf(failed);
        if (error.isRetryable() && current.compareAndSet(index, (index + 1) % channels.size())) {
            if (error.code().equals("timed_out")) {
                // The connection may be dead without a reset. Later calls get a new one.
                failed.enterIdle();
            }
            // gRPC's own backoff grows to two minutes.
            current().resetConnectBackoff();
        }
        retries.pauseOrThrow(error);
    }

    void close() {
        channels.forEach(ManagedChannel::shutdownNow);
    }

    private <Q, R> R call(MethodDescriptor<Q, R> method, Q request, Retries retries, boolean writes) {
        if (retries.attemptMs() <= 0) {
            throw MillraceException.retryable("timed_out", "the timeout (" + timeout + ") has passed");
        }
        boolean unknown = false;
        while (true) {
            var channel = current();
            var options = CallOptions.DEFAULT.withDeadlineAfter(retries.attemptMs(), TimeUnit.MILLISECONDS);
            try {
                return ClientCalls.blockingUnaryCall(channel, method, options, request);
            } catch (StatusRuntimeException status) {
                var error = MillraceException.from(status);
                // A later error says nothing about an earlier attempt.
                unknown |= writes && error.isOutcomeUnknown();
                if (!unknown && error.needsNewReads() && hasReadVersion(request)) {
                    throw error;
                }
                // A second copy could delete something that was created after the first.
                boolean wasSent = !(status.getCause() instanceof ConnectException);
                if (error.isOutcomeUnknown() && wasSent && method.getBareMethodName().startsWith("Delete")) {
                    throw error;
                }
                failOver(channel, error.withOutcomeUnknown(unknown), retries);
            }
        }
    }

    private static boolean hasReadVersion(Object request) {
        return request instanceof CommitRequest || request instanceof ReadRequest read && read.hasVersion();
    }
}
