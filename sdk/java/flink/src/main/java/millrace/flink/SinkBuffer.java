package millrace.flink;

import static org.apache.flink.util.Preconditions.checkArgument;

import com.google.protobuf.ByteString;
import java.util.ArrayList;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import millrace.v1.Event;
import millrace.v1.TransactRequest;
import millrace.v1.Write;

/** The sink's input since the last checkpoint: all events, and the last write of each key. */
final class SinkBuffer {
    // With the progress row, 100,000. A larger transaction conflicts with every reader of its tables.
    static final int COMMIT_ITEMS_MAX = 99_999;
    private static final int KEY_BYTES_MAX = 10_231;
    // An estimate of the heap that an item takes beyond its encoding.
    private static final int ITEM_OVERHEAD_BYTES = 200;

    private final long commitBytesMax;
    private final Map<Key, Sent> writes = new LinkedHashMap<>();
    private final List<Event> events = new ArrayList<>();
    private long encodedBytes;

    private record Key(String table, ByteString key) {}

    private record Sent(Write write, int subtask) {}

    SinkBuffer(long commitBytesMax) {
        this.commitBytesMax = commitBytesMax;
    }

    void add(Mutation mutation, int subtask) {
        int size = mutation.key() == null ? addEvent(mutation) : addWrite(mutation, subtask);
        checkArgument(size <= commitBytesMax, "a row for %s (%s bytes) exceeds sink.commit-bytes-max (%s)",
                mutation.stream(), size, commitBytesMax);
        encodedBytes += size;
    }

    long bytes() {
        return encodedBytes + (long) ITEM_OVERHEAD_BYTES * (writes.size() + events.size());
    }

    /** Empties the buffer into transactions within the limits. */
    List<TransactRequest.Builder> drain() {
        var requests = new Requests();
        writes.values().stream().map(Sent::write)
                .forEach(write -> requests.reserve(write.getSerializedSize()).addWrites(write));
        events.forEach(event -> requests.reserve(event.getSerializedSize()).addAppends(event));
        writes.clear();
        events.clear();
        encodedBytes = 0;
        return requests.all;
    }

    private int addEvent(Mutation mutation) {
        var value = ByteString.copyFrom(mutation.value());
        var event = Event.newBuilder().setStream(mutation.stream()).setValue(value).build();
        events.add(event);
        return event.getSerializedSize();
    }

    private int addWrite(Mutation mutation, int subtask) {
        var key = ByteString.copyFrom(mutation.key());
        checkArgument(key.size() <= KEY_BYTES_MAX,
                "a key for %s (%s bytes) exceeds %s bytes", mutation.stream(), key.size(), KEY_BYTES_MAX);
        var row = Write.newBuilder().setTable(mutation.stream()).setKey(key);
        byte[] value = mutation.value();
        var write = (value == null ? row.setDelete(true) : row.setValue(ByteString.copyFrom(value))).build();
        var replaced = writes.put(new Key(mutation.stream(), key), new Sent(write, subtask));
        if (replaced != null) {
            // Checkpoints are aligned, so only writes within one of them can overtake each other.
            checkArgument(replaced.subtask == subtask, "one key of %s comes from two subtasks, so its writes "
                    + "have no order: call keyBy before each parallel operator", mutation.stream());
            encodedBytes -= replaced.write.getSerializedSize();
        }
        return write.getSerializedSize();
    }

    private final class Requests {
        private final List<TransactRequest.Builder> all = new ArrayList<>();
        private long bytesLeft;
        private int itemsLeft;

        TransactRequest.Builder reserve(int size) {
            if (itemsLeft == 0 || size > bytesLeft) {
                all.add(TransactRequest.newBuilder());
                bytesLeft = commitBytesMax;
                itemsLeft = COMMIT_ITEMS_MAX;
            }
            bytesLeft -= size;
            itemsLeft--;
            return all.get(all.size() - 1);
        }
    }
}
