package millrace.client;

import com.google.protobuf.ByteString;
import io.grpc.MethodDescriptor;
import java.util.ArrayList;
import java.util.Collection;
import java.util.List;
import java.util.UUID;
import java.util.function.Function;
import millrace.v1.AdvanceCursorRequest;
import millrace.v1.AppendRequest;
import millrace.v1.CreateStreamRequest;
import millrace.v1.DeleteCursorRequest;
import millrace.v1.DescribeStreamResponse;
import millrace.v1.ListStreamsRequest;
import millrace.v1.MillraceGrpc;
import millrace.v1.PullRequest;
import millrace.v1.ReadRequest;
import millrace.v1.ReadResponse;
import millrace.v1.ReadStreamRequest;
import millrace.v1.ReadStreamResponse;
import millrace.v1.ReadTablesRequest;
import millrace.v1.Schema;
import millrace.v1.SetRetentionRequest;
import millrace.v1.SetSchemaRequest;
import millrace.v1.Stream;
import millrace.v1.StreamRequest;
import millrace.v1.TransactRequest;
import millrace.v1.Write;
import millrace.v1.WriteResponse;

/**
 * A connection to the nodes of {@code millrace serve --api}, which threads can share.
 * Calls block, retry on any node until the timeout, and throw {@link MillraceException}.
 */
public final class Client implements AutoCloseable {
    private final Nodes nodes;
    private final long versionBytesMax;

    Client(ClientBuilder options) {
        nodes = new Nodes(options);
        versionBytesMax = options.versionBytesMax;
    }

    /** Each address is HOST:PORT. */
    public static ClientBuilder builder(String... addresses) {
        return new ClientBuilder(List.of(addresses));
    }

    /**
     * Runs a strictly serializable transaction, and commits it once. After a conflict, the body runs again,
     * so it should have no other effects. An exception from it ends the transaction without a commit.
     */
    public <T> T run(Function<Transaction, T> body) {
        var retries = nodes.retries();
        String retryToken = "";
        while (true) {
            var transaction = new Transaction(nodes, retries, retryToken);
            try {
                T result = body.apply(transaction);
                transaction.commit();
                return result;
            } catch (MillraceException error) {
                if (error.isOutcomeUnknown() || !error.needsNewReads()) {
                    throw error;
                }
                retries.pauseOrThrow(error);
                retryToken = transaction.retryToken();
            } finally {
                transaction.end();
            }
        }
    }

    /** Checks conditions, reads and writes in one round trip. A request without an id gets one. */
    public WriteResponse transact(TransactRequest request) {
        var named = request.toBuilder().setRequestId(idOrNew(request.getRequestId()));
        return write(MillraceGrpc.getTransactMethod(), named.build());
    }

    /** Appends to several streams atomically. A request without an id gets one. */
    public WriteResponse append(AppendRequest request) {
        var named = request.toBuilder().setRequestId(idOrNew(request.getRequestId()));
        return write(MillraceGrpc.getAppendMethod(), named.build());
    }

    /** Adds to a row's decimal value once, and returns the sum. A missing row counts as 0. */
    public long add(String table, ByteString key, long amount) {
        var write = Write.newBuilder().setTable(table).setKey(key).setAdd(amount);
        return transact(TransactRequest.newBuilder().addWrites(write).build()).getSums(0);
    }

    public long add(String table, String key, long amount) {
        return add(table, ByteString.copyFromUtf8(key), amount);
    }

    /** Reads at one version. A scan returns one page; {@link Transaction#scan} returns all. */
    public ReadResponse read(ReadRequest request) {
        return nodes.read(MillraceGrpc.getReadMethod(), request, nodes.retries());
    }

    /** One page of a stream by offset, forwards or backwards. */
    public ReadStreamResponse readStream(ReadStreamRequest request) {
        return nodes.read(MillraceGrpc.getReadStreamMethod(), request, nodes.retries());
    }

    /** The pull starts with its first {@link Pull#next}. */
    public Pull pull(PullRequest request) {
        return new Pull(nodes, request, versionBytesMax);
    }

    /** The reader starts with its first {@link TableReader#next}. */
    public TableReader readTables(ReadTablesRequest request) {
        return new TableReader(nodes, request);
    }

    /** Records that the consumer has applied a version that was not partial. */
    public void advanceCursor(String consumer, Collection<String> streams, long version) {
        var request = AdvanceCursorRequest.newBuilder().setConsumer(consumer).addAllStreams(streams);
        write(MillraceGrpc.getAdvanceCursorMethod(), request.setVersion(version).build());
    }

    public void deleteCursor(String consumer, Collection<String> streams) {
        var request = DeleteCursorRequest.newBuilder().setConsumer(consumer).addAllStreams(streams);
        write(MillraceGrpc.getDeleteCursorMethod(), request.build());
    }

    /** Advances a pull by prefix. The streams are those that it lists beside the prefix. */
    public void advancePrefix(String consumer, String prefix, Collection<String> streams, long version) {
        var request = AdvanceCursorRequest.newBuilder().setConsumer(consumer).addAllStreams(streams);
        write(MillraceGrpc.getAdvanceCursorMethod(), request.setPrefix(prefix).setVersion(version).build());
    }

    /** Like {@link #deleteCursor}, and also removes the consumer's cursors and position under a prefix. */
    public void deletePrefixCursors(String consumer, String prefix, Collection<String> streams) {
        var request = DeleteCursorRequest.newBuilder().setConsumer(consumer).addAllStreams(streams);
        write(MillraceGrpc.getDeleteCursorMethod(), request.setPrefix(prefix).build());
    }

    /** Creates the stream unless it exists. */
    public Stream createStream(String name) {
        var request = CreateStreamRequest.newBuilder().setName(name);
        return write(MillraceGrpc.getCreateStreamMethod(), request.build());
    }

    /** Creates the table unless it exists. */
    public Stream createTable(String name) {
        var request = CreateStreamRequest.newBuilder().setName(name).setIsTable(true);
        return write(MillraceGrpc.getCreateStreamMethod(), request.build());
    }

    /** Creates a typed table, or a typed stream if the schema has no key, unless it exists. */
    public Stream createTyped(String name, Schema schema) {
        var request = CreateStreamRequest.newBuilder().setName(name).setIsTable(schema.getKeyCount() > 0);
        return write(MillraceGrpc.getCreateStreamMethod(), request.setSchema(schema).build());
    }

    /** Replaces a stream's schema. That of a typed stream may only grow. */
    public void setSchema(String name, Schema schema) {
        var request = SetSchemaRequest.newBuilder().setName(name).setSchema(schema);
        write(MillraceGrpc.getSetSchemaMethod(), request.build());
    }

    public void setRetention(SetRetentionRequest request) {
        write(MillraceGrpc.getSetRetentionMethod(), request);
    }

    public DescribeStreamResponse describeStream(String name) {
        var request = StreamRequest.newBuilder().setName(name).build();
        return nodes.read(MillraceGrpc.getDescribeStreamMethod(), request, nodes.retries());
    }

    /** All streams and tables whose names start with the prefix. */
    public List<Stream> listStreams(String prefix) {
        var streams = new ArrayList<Stream>();
        var request = ListStreamsRequest.newBuilder().setPrefix(prefix);
        while (true) {
            var page = nodes.read(MillraceGrpc.getListStreamsMethod(), request.build(), nodes.retries());
            streams.addAll(page.getStreamsList());
            if (!page.getMore()) {
                return streams;
            }
            request.setAfter(streams.get(streams.size() - 1).getName());
        }
    }

    public void deleteStream(String name) {
        write(MillraceGrpc.getDeleteStreamMethod(), StreamRequest.newBuilder().setName(name).build());
    }

    /** Calls in progress fail with {@code canceled}. */
    @Override
    public void close() {
        nodes.close();
    }

    private <Q, R> R write(MethodDescriptor<Q, R> method, Q request) {
        return nodes.write(method, request, nodes.retries());
    }

    private static String idOrNew(String id) {
        return id.isEmpty() ? UUID.randomUUID().toString() : id;
    }
}
