package millrace.flink;

import static millrace.flink.MillraceOptions.COMMIT_BYTES_MAX;
import static millrace.flink.MillraceOptions.PROGRESS_TABLE;
import static millrace.flink.MillraceOptions.SINK_NAME;
import static org.apache.flink.util.Preconditions.checkState;

import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.TreeSet;
import java.util.UUID;
import millrace.client.Client;
import millrace.client.MillraceException;
import millrace.v1.DescribeStreamResponse;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.metrics.Counter;

/** Collects a task's mutations, and stages them when they fill its buffer and at each checkpoint. */
final class ChunkWriter {
    // Less output stays in the checkpoint, where that is allowed.
    private static final long INLINE_BYTES_MAX = 1 << 20;

    private final Client client;
    private final Staging staging;
    private final SinkBuffer buffer;
    private final long bufferBytesMax;
    private final Map<String, DescribeStreamResponse> targets = new HashMap<>();
    private final Set<String> described = new TreeSet<>();
    private final List<Chunk> chunks = new ArrayList<>();
    private final Counter sentBytes;
    private boolean hasStaging;

    ChunkWriter(Client client, Configuration options, long bufferBytesMax, Counter sentBytes) {
        this.client = client;
        this.bufferBytesMax = bufferBytesMax;
        this.sentBytes = sentBytes;
        staging = new Staging(client, options.get(PROGRESS_TABLE), options.get(SINK_NAME));
        buffer = new SinkBuffer(options.get(COMMIT_BYTES_MAX).getBytes());
    }

    /** Finds a wrong target before it is in a checkpoint, where it would fail every restore. */
    static DescribeStreamResponse open(Client client, String name, boolean needsTable) {
        var found = Lookups.describe(client, name).orElseGet(() -> DescribeStreamResponse.newBuilder()
                .setStream(needsTable ? client.createTable(name) : client.createStream(name)).build());
        checkKind(found, needsTable);
        checkState(!found.getSchema().getIsTyped(), "%s is typed: write it from SQL, without a format", name);
        return found;
    }

    /** The caller checks the rows. */
    void openTyped(String name, DescribeStreamResponse target) {
        targets.put(name, target);
    }

    void add(Mutation mutation, int subtask) {
        boolean needsTable = mutation.key() != null;
        var target = targets.computeIfAbsent(mutation.stream(), name -> open(client, name, needsTable));
        checkKind(target, needsTable);
        if (target.hasSchema()) {
            described.add(mutation.stream());
        }
        buffer.add(mutation, subtask);
        if (buffer.bytes() > bufferBytesMax) {
            drain(true);
        }
    }

    Prepared prepare() {
        drain(true);
        return take();
    }

    /** Stages only large output, because the principal may lack the rights. Checkpoints hold these bytes. */
    Prepared prepareInline(long heldBytes) {
        long bytes = heldBytes + buffer.bytes();
        try {
            drain(bytes > INLINE_BYTES_MAX);
        } catch (MillraceException error) {
            if (hasStaging || !error.code().equals("permission_denied") || bytes > bufferBytesMax) {
                throw error;
            }
            drain(false);
        }
        return take();
    }

    private void drain(boolean stages) {
        if (stages && !hasStaging) {
            client.createStream(staging.stream());
            hasStaging = true;
        }
        for (var builder : buffer.drain()) {
            var request = builder.build();
            String id = UUID.randomUUID().toString();
            sentBytes.inc(request.getSerializedSize());
            chunks.add(stages ? new Chunk(id, new byte[0], staging.write(id, request), List.copyOf(described))
                    : new Chunk(id, request.toByteArray(), Chunk.INLINE, List.copyOf(described)));
        }
        described.clear();
    }

    private Prepared take() {
        var prepared = new Prepared(List.copyOf(chunks), Lookups.latestVersion(client));
        chunks.clear();
        return prepared;
    }

    private static void checkKind(DescribeStreamResponse target, boolean needsTable) {
        if (target.getStream().getIsTable() != needsTable) {
            throw new IllegalStateException(target.getStream().getName()
                    + (needsTable ? " must be a table to take keys" : " is a table, so its rows need a key"));
        }
    }
}
