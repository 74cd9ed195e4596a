package millrace.flink;

import static org.apache.flink.util.Preconditions.checkState;

import java.io.Serializable;
import java.util.List;
import millrace.client.Transaction;

/**
 * A sink's output through one checkpoint.
 *
 * @param committedId the id of the chunk before the first; empty for a new sink
 */
record Backlog(String table, String sink, String committedId, List<Chunk> chunks) implements Serializable {
    /** How many chunks the sink's progress row shows as committed. */
    int countCommitted(String storedId) {
        int count = countThrough(storedId);
        checkState(count > 0 || storedId.equals(committedId),
                "sink.name (%s) has the progress \"%s\" in %s, but this job expects \"%s\": another job "
                + "has used the name, the job's state is not its latest, or the row was changed. Restore "
                + "the latest checkpoint, or choose a new name and accept repeated rows. In SQL, the hint "
                + "/*+ OPTIONS('sink.name' = 'NAME') */ does that. To let a new job truncate its table "
                + "and take the name, set sink.replace-rows",
                sink, storedId, table, committedId);
        return count;
    }

    /** The part that an interrupted publication had. */
    Backlog through(String id) {
        int count = countThrough(id);
        checkState(count > 0 || id.equals(committedId),
                "another job has committed a part of its output: restore it, or delete the row %s of %s "
                + "and run millrace stream finish", marksKey(), table);
        return new Backlog(table, sink, committedId, chunks.subList(0, count));
    }

    String lastId() {
        return chunks.isEmpty() ? committedId : chunks.get(chunks.size() - 1).id();
    }

    String marksKey() {
        return "unfinished/" + sink;
    }

    String readStoredId(Transaction transaction) {
        return transaction.get(table, sink).orElse("");
    }

    private int countThrough(String id) {
        return chunks.stream().map(Chunk::id).toList().indexOf(id) + 1;
    }
}
