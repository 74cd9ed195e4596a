package millrace.flink;

import static java.nio.charset.StandardCharsets.UTF_8;
import static millrace.flink.MillraceOptions.PROGRESS_TABLE;
import static millrace.flink.MillraceOptions.REPLACE_ROWS;
import static millrace.flink.MillraceOptions.SINK_NAME;
import static org.apache.flink.util.Preconditions.checkState;

import java.io.IOException;
import java.util.ArrayList;
import java.util.List;
import java.util.NavigableMap;
import java.util.TreeMap;
import millrace.client.Client;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.core.memory.DataInputDeserializer;

/** A sink's uncommitted chunks, which are its state. */
final class Committer {
    private static final byte FORMAT = 2;
    private static final long RESTORED = Long.MIN_VALUE;

    private final Client client;
    private final Configuration options;
    private final List<Pending> pending = new ArrayList<>();
    // By checkpoint, the lowest floor of its writers.
    private final NavigableMap<Long, Long> floors = new TreeMap<>();
    // Empty before the first commit.
    private String committedId = "";
    // Staged chunks may exist between these versions.
    private long releasedThrough;
    private long stagedThrough;
    // Of a new job that replaces its target's rows, until its first checkpoint.
    private boolean owesTruncate;

    private record Pending(long checkpoint, Chunk chunk) {}

    Committer(Client client, Configuration options) {
        this.client = client;
        this.options = options;
    }

    /** Takes a {@link #snapshot}. Its chunks wait for a whole checkpoint. A new job has an empty one. */
    void recover(Iterable<byte[]> snapshot) throws IOException {
        var items = snapshot.iterator();
        owesTruncate = !items.hasNext() && options.get(REPLACE_ROWS);
        byte format = items.hasNext() ? items.next()[0] : FORMAT;
        checkState(format == 1 || format == FORMAT, "the sink's state has the unknown format %s", format);
        committedId = items.hasNext() ? new String(items.next(), UTF_8) : "";
        if (owesTruncate) {
            committedId = client.run(backlog(0)::readStoredId);
        }
        var chunks = new ArrayList<Chunk>();
        while (items.hasNext()) {
            // Format 1 has an id and a request.
            chunks.add(format == FORMAT ? Chunk.read(new DataInputDeserializer(items.next()))
                    : new Chunk(new String(items.next(), UTF_8), items.next(), Chunk.INLINE, List.of()));
        }
        add(RESTORED, new Prepared(chunks, Lookups.latestVersion(client)));
        floors.clear();
        dropCommitted();
    }

    boolean owesTruncate() {
        return owesTruncate;
    }

    /** Call it before the first output is added. The writers have created a missing target by then. */
    void addTruncate(long checkpoint) {
        Replacement.truncate(client, options).ifPresent(chunk -> pending.add(new Pending(checkpoint, chunk)));
        owesTruncate = false;
    }

    void add(long checkpoint, Prepared prepared) {
        prepared.chunks().forEach(chunk -> pending.add(new Pending(checkpoint, chunk)));
        floors.merge(checkpoint, prepared.floor(), Math::min);
        floors.headMap(Math.max(0, checkpoint) - JobCuts.CHECKPOINTS_MAX).clear();
        if (prepared.chunks().stream().anyMatch(chunk -> chunk.offset() != Chunk.INLINE)) {
            stagedThrough = Math.max(stagedThrough, prepared.floor());
        }
    }

    /** The format, the last committed id, and then each pending chunk. */
    List<byte[]> snapshot() throws IOException {
        var items = new ArrayList<>(List.of(new byte[] {FORMAT}, committedId.getBytes(UTF_8)));
        for (var next : pending) {
            items.add(next.chunk.encode());
        }
        return items;
    }

    Backlog backlog(long checkpoint) {
        var chunks = pending.stream().filter(next -> next.checkpoint <= checkpoint).map(Pending::chunk);
        return new Backlog(options.get(PROGRESS_TABLE), options.get(SINK_NAME), committedId, chunks.toList());
    }

    /** Frees what has been committed through a completed checkpoint, by this task or by its group. */
    void release(long checkpoint, boolean isLast) {
        if (!pending.isEmpty()) {
            dropCommitted();
        }
        var floor = floors.lowerEntry(Math.min(checkpoint + 1, pending.isEmpty() ? Long.MAX_VALUE
                : pending.get(0).checkpoint));
        long version = isLast && pending.isEmpty() ? stagedThrough : floor == null ? 0 : floor.getValue();
        if (releasedThrough < Math.min(version, stagedThrough)) {
            new Staging(client, options.get(PROGRESS_TABLE), options.get(SINK_NAME)).releaseThrough(version);
            releasedThrough = version;
        }
    }

    long inlineBytes() {
        return pending.stream().mapToLong(next -> next.chunk.request().length).sum();
    }

    int pendingCount() {
        return pending.size();
    }

    private void dropCommitted() {
        var all = backlog(Long.MAX_VALUE);
        String storedId = client.run(all::readStoredId);
        pending.subList(0, all.countCommitted(storedId)).clear();
        committedId = storedId;
    }
}
