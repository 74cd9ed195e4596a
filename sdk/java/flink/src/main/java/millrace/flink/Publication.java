package millrace.flink;

import static com.google.protobuf.ByteString.copyFromUtf8;
import static millrace.flink.MillraceOptions.COMMIT_BYTES_MAX;

import java.io.IOException;
import java.util.ArrayList;
import java.util.List;
import java.util.Optional;
import java.util.Set;
import java.util.TreeSet;
import millrace.client.Client;
import millrace.v1.Condition;
import millrace.v1.TransactRequest;
import millrace.v1.Write;
import org.apache.flink.configuration.Configuration;

/**
 * One attempt to commit the backlogs of a sink or a group, each chunk once and in order.
 *
 * <p>A transaction writes its last chunk's id to the sink's progress row, on the condition that all the rows
 * are unchanged. So they tell a restored job where to continue, at any later time. A task that outlives its
 * replacement needs no fencing: it commits only completed checkpoints, and those have the same ids in both.
 *
 * <p>If several transactions are needed, the targets are unfinished until the last. Meanwhile each sink has a
 * further row with the writer's name, its last chunk and the targets. A restored job completes that work
 * first, and without a whole checkpoint: its own sources may be waiting for it.
 */
final class Publication {
    private final Client client;
    private final List<Backlog> backlogs;
    private final long commitBytesMax;
    private String writer;
    // By backlog: as stored, and after the open transaction.
    private final List<String> storedIds = new ArrayList<>();
    private final List<String> nextIds;
    private final Set<String> unfinished = new TreeSet<>();
    private boolean isMarked;
    private TransactRequest.Builder open = TransactRequest.newBuilder();
    private long openBytes;

    private Publication(Client client, Configuration options, List<Backlog> all) {
        this.client = client;
        backlogs = new ArrayList<>(all);
        commitBytesMax = options.get(COMMIT_BYTES_MAX).getBytes();
        writer = "flink/" + all.get(0).sink();
        var rows = client.run(transaction -> {
            storedIds.clear();
            all.forEach(backlog -> storedIds.add(backlog.readStoredId(transaction)));
            return all.stream().map(backlog -> transaction.get(backlog.table(), backlog.marksKey())).toList();
        });
        nextIds = new ArrayList<>(storedIds);
        isMarked = rows.stream().anyMatch(Optional::isPresent);
        for (int i = 0; isMarked && i < all.size(); i++) {
            String[] fields = rows.get(i).orElse(storedIds.get(i)).split("\n", 3);
            backlogs.set(i, all.get(i).through(fields[0]));
            if (fields.length == 3) {
                unfinished.addAll(List.of(fields[1].split(";")));
                writer = fields[2];
            }
        }
    }

    /** Unless the backlogs are whole, it only completes an interrupted publication. */
    static void publish(Client client, Configuration options, List<Backlog> backlogs, boolean areWhole)
            throws IOException {
        for (boolean isDone = backlogs.stream().allMatch(of -> of.chunks().isEmpty()); !isDone;) {
            var attempt = new Publication(client, options, backlogs);
            if (attempt.isMarked) {
                attempt.run();
            } else {
                isDone = !areWhole || attempt.run();
            }
        }
    }

    /** Returns false if another task has committed meanwhile. */
    private boolean run() throws IOException {
        backlogs.forEach(backlog -> backlog.chunks().forEach(chunk -> unfinished.addAll(chunk.described())));
        for (int i = 0; i < backlogs.size(); i++) {
            var backlog = backlogs.get(i);
            var staging = new Staging(client, backlog.table(), backlog.sink());
            var chunks = backlog.chunks();
            for (var chunk : chunks.subList(backlog.countCommitted(storedIds.get(i)), chunks.size())) {
                var request = staging.read(chunk);
                if (!hasRoomFor(request) && !commit(false)) {
                    return false;
                }
                open.mergeFrom(request);
                openBytes += request.getSerializedSize();
                nextIds.set(i, chunk.id());
            }
        }
        return nextIds.equals(storedIds) && !isMarked || commit(true);
    }

    private boolean hasRoomFor(TransactRequest request) {
        int items = open.getWritesCount() + open.getAppendsCount() + 2 * backlogs.size()
                + request.getWritesCount() + request.getAppendsCount();
        return openBytes == 0
                || items <= SinkBuffer.COMMIT_ITEMS_MAX
                && openBytes + request.getSerializedSize() <= commitBytesMax;
    }

    private boolean commit(boolean isLast) {
        for (int i = 0; i < backlogs.size(); i++) {
            var backlog = backlogs.get(i);
            var key = copyFromUtf8(backlog.sink());
            var stored = copyFromUtf8(storedIds.get(i));
            var row = Condition.newBuilder().setTable(backlog.table()).setKey(key);
            open.addConditions(stored.isEmpty() ? row.setExists(false) : row.setEquals(stored));
            if (!nextIds.get(i).equals(storedIds.set(i, nextIds.get(i)))) {
                open.addWritesBuilder().setTable(backlog.table()).setKey(key)
                        .setValue(copyFromUtf8(nextIds.get(i)));
            }
        }
        isMarked |= !isLast && !unfinished.isEmpty();
        if (isMarked) {
            open.getPartBuilder().setWriter(writer).addAllStreams(unfinished).setIsLast(isLast);
            for (var backlog : backlogs) {
                var row =
                        Write.newBuilder().setTable(backlog.table()).setKey(copyFromUtf8(backlog.marksKey()));
                String value = String.join("\n", backlog.lastId(), String.join(";", unfinished), writer);
                open.addWrites(isLast ? row.setDelete(true) : row.setValue(copyFromUtf8(value)));
            }
        }
        var request = open.build();
        open = TransactRequest.newBuilder();
        openBytes = 0;
        return client.transact(request).getCommitted();
    }
}
