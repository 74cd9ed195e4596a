package millrace.client;

import io.grpc.Grpc;
import io.grpc.InsecureChannelCredentials;
import io.grpc.ManagedChannel;
import io.grpc.Server;
import io.grpc.Status;
import io.grpc.netty.shaded.io.grpc.netty.NettyServerBuilder;
import io.grpc.stub.StreamObserver;
import java.io.IOException;
import java.net.InetSocketAddress;
import java.util.List;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.atomic.AtomicInteger;
import millrace.v1.AppendRequest;
import millrace.v1.CommitRequest;
import millrace.v1.MillraceGrpc;
import millrace.v1.PullRequest;
import millrace.v1.PullResponse;
import millrace.v1.ReadRequest;
import millrace.v1.ReadResponse;
import millrace.v1.WriteResponse;

/** Forwards calls to a node, but loses the response of each append, and ends a pull inside a version. */
final class FaultyProxy extends MillraceGrpc.MillraceImplBase implements AutoCloseable {
    final AtomicInteger faults = new AtomicInteger();
    final List<CommitRequest> commits = new CopyOnWriteArrayList<>();
    final List<WriteResponse> outcomes = new CopyOnWriteArrayList<>();
    /** If not negative, a pull instead ends with success after so many responses. */
    volatile int responsesMax = -1;
    private final ManagedChannel node;
    private final Server server;

    FaultyProxy(String address) throws IOException {
        node = Grpc.newChannelBuilder(address, InsecureChannelCredentials.create()).build();
        var loopback = new InetSocketAddress("127.0.0.1", 0);
        server = NettyServerBuilder.forAddress(loopback).addService(this).build().start();
    }

    String address() {
        return "127.0.0.1:" + server.getPort();
    }

    @Override
    public void append(AppendRequest request, StreamObserver<WriteResponse> out) {
        MillraceGrpc.newBlockingStub(node).append(request);
        fail(out);
    }

    @Override
    public void read(ReadRequest request, StreamObserver<ReadResponse> out) {
        MillraceGrpc.newStub(node).read(request, out);
    }

    @Override
    public void commit(CommitRequest request, StreamObserver<WriteResponse> out) {
        var response = MillraceGrpc.newBlockingStub(node).commit(request);
        commits.add(request);
        outcomes.add(response);
        out.onNext(response);
        out.onCompleted();
    }

    @Override
    public void pull(PullRequest request, StreamObserver<PullResponse> out) {
        var responses = MillraceGrpc.newBlockingStub(node).pull(request);
        if (responsesMax >= 0) {
            for (int i = 0; i < responsesMax; i++) {
                out.onNext(responses.next());
            }
            out.onCompleted();
            return;
        }
        PullResponse response;
        do {
            response = responses.next();
            out.onNext(response);
        } while (!response.getMore());
        fail(out);
    }

    @Override
    public void close() {
        server.shutdownNow();
        node.shutdownNow();
    }

    private void fail(StreamObserver<?> out) {
        faults.incrementAndGet();
        out.onError(Status.UNAVAILABLE.asException());
    }
}
