package millrace.flink;

import static com.google.protobuf.ByteString.copyFromUtf8;
import static org.apache.flink.util.Preconditions.checkState;

import com.google.protobuf.ByteString;
import java.io.IOException;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Collections;
import java.util.Deque;
import java.util.List;
import java.util.UUID;
import millrace.client.Client;
import millrace.v1.Condition;
import millrace.v1.TransactRequest;
import millrace.v1.Write;

/**
 * Commits each of a sink's transactions once, in order.
 *
 * <p>Each has a unique id, which it writes to the sink's progress row on the condition that the row has its
 * predecessor's. So the row tells a restored job where to continue, at any later time. A task that outlives
 * its replacement needs no fencing: it commits only completed checkpoints, and those have the same ids in
 * both. An id that the state does not know comes from another job, or from a later checkpoint.
 */
final class Committer {
    private static final byte FORMAT = 1;
    private static final long RESTORED = Long.MIN_VALUE;

    private final Client client;
    private final String table;
    private final ByteString name;
    private final Deque<Pending> pending = new ArrayDeque<>();
    // Empty before the first commit.
    private ByteString committedId = ByteString.EMPTY;
    private long pendingBytes;

    private record Pending(long checkpoint, ByteString id, byte[] request) {}

    Committer(Client client, String table, String name) {
        this.client = client;
        this.table = table;
        this.name = copyFromUtf8(name);
    }

    /** Commits what is left of a {@link #snapshot}. A new job has an empty one. */
    void recover(Iterable<byte[]> snapshot) throws IOException {
        var items = snapshot.iterator();
        if (items.hasNext()) {
            byte format = items.next()[0];
            checkState(format == FORMAT, "the sink's state has the unknown format %s", format);
            committedId = ByteString.copyFrom(items.next());
        }
        while (items.hasNext()) {
            add(new Pending(RESTORED, ByteString.copyFrom(items.next()), items.next()));
        }
        skipThrough(storedId());
        commitUpTo(RESTORED);
    }

    void add(long checkpoint, TransactRequest.Builder request) {
        // Ids are compared but never parsed, so their text can change without a new format.
        var id = copyFromUtf8("checkpoint " + checkpoint + " " + UUID.randomUUID());
        add(new Pending(checkpoint, id, request.build().toByteArray()));
    }

    /** The format, the last committed id, and then the id and request of each pending transaction. */
    List<byte[]> snapshot() {
        var items = new ArrayList<byte[]>();
        items.add(new byte[] {FORMAT});
        items.add(committedId.toByteArray());
        pending.forEach(next -> Collections.addAll(items, next.id.toByteArray(), next.request));
        return items;
    }

    void commitUpTo(long checkpoint) throws IOException {
        while (!pending.isEmpty() && pending.peek().checkpoint <= checkpoint) {
            var next = pending.peek();
            var row = Condition.newBuilder().setTable(table).setKey(name);
            var request = TransactRequest.newBuilder().mergeFrom(next.request)
                    .addConditions(committedId.isEmpty() ? row.setExists(false) : row.setEquals(committedId))
                    .addWrites(Write.newBuilder().setTable(table).setKey(name).setValue(next.id));
            skipThrough(client.transact(request.build()).getCommitted() ? next.id : storedId());
        }
    }

    long pendingBytes() {
        return pendingBytes;
    }

    private void add(Pending next) {
        pending.add(next);
        pendingBytes += next.request.length;
    }

    private ByteString storedId() {
        return client.run(transaction -> transaction.get(table, name)).orElse(ByteString.EMPTY);
    }

    private void skipThrough(ByteString id) {
        checkState(id.equals(committedId) || pending.stream().anyMatch(next -> next.id.equals(id)),
                "sink.name (%s) has the progress \"%s\" in %s, but this job expects \"%s\": another job "
                + "has used the name, the job's state is not its latest, or the row was changed. Restore "
                + "the latest checkpoint, or choose a new name and accept repeated rows",
                name.toStringUtf8(), id.toStringUtf8(), table, committedId.toStringUtf8());
        while (!committedId.equals(id)) {
            var done = pending.remove();
            pendingBytes -= done.request.length;
            committedId = done.id;
        }
    }
}
