package millrace.flink;

import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import millrace.client.Client;
import millrace.v1.PullRequest;

/**
 * Keeps the input of a job without {@code scan.consumer} through a stop, so that its savepoint restores.
 * It takes cursors only in tables, because in another stream they would trim what the job has read.
 */
final class TemporaryCursors {
    /** Starts their names. */
    static final String PREFIX = "scan-flink-";
    // A job that was cancelled holds its tables' changes for so long.
    private static final Duration LEASE = Duration.ofHours(1);
    // The other half is for consumers.
    private static final int CURSORS_OF_TABLE_MAX = 128;

    private final Client client;
    private final String name;
    private final List<String> streams;
    // Null until it has its cursors.
    private List<String> tables;

    TemporaryCursors(Client client, String name, List<String> streams) {
        this.client = client;
        this.name = name;
        this.streams = streams;
    }

    /** Creates or advances the cursors, which renews their lease. */
    void moveTo(long version) {
        var held = tables;
        // After a failure, the next call creates them again.
        tables = null;
        if (held == null) {
            held = create(version);
        } else if (!held.isEmpty()) {
            client.advanceCursor(name, held, version);
        }
        tables = held;
    }

    private List<String> create(long version) {
        var found = new ArrayList<String>();
        for (String stream : streams) {
            var described = client.describeStream(stream);
            boolean hasRoom = described.getCursorsCount() < CURSORS_OF_TABLE_MAX
                    || described.getCursorsList().stream().anyMatch(of -> of.getConsumer().equals(name));
            if (described.getStream().getIsTable() && hasRoom) {
                found.add(stream);
            }
        }
        if (!found.isEmpty()) {
            var request = PullRequest.newBuilder().setConsumer(name).addAllStreams(found).setAfter(version);
            try (var pull = client.pull(request.setLeaseMs(LEASE.toMillis()).build())) {
                pull.next();
            }
        }
        return found;
    }
}
