package millrace.flink;

import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import millrace.client.Client;
import millrace.v1.PullRequest;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;

/**
 * Keeps the input of a job without {@code scan.consumer} through a stop, so that its savepoint restores.
 * It takes cursors only in tables, because in another stream they would trim what the job has read.
 */
final class DefaultCursors {
    /** Starts the names of these cursors, and of those that any scan takes by itself. */
    static final String PREFIX = "scan-";
    private static final Logger LOG = LoggerFactory.getLogger(DefaultCursors.class);
    // A job that was cancelled holds its tables' changes for so long.
    private static final Duration LEASE = Duration.ofHours(1);
    // The other half is for consumers.
    private static final int CURSORS_OF_TABLE_MAX = 128;
    private static final Duration RETRY_INTERVAL = Duration.ofMinutes(1);

    final String name;
    private final Client client;
    private final List<String> streams;
    // Those with cursors; null until it has looked.
    private List<String> tables;
    private boolean lacksSome;
    private long createdNs;

    DefaultCursors(Client client, Scan scan, List<String> streams) {
        this.client = client;
        this.streams = streams;
        name = PREFIX + "flink-" + scan.id();
    }

    /** Creates or advances the cursors, which renews their lease. */
    void moveTo(long version) {
        var held = tables;
        // After a failure, the next call creates them again.
        tables = null;
        if (held == null || lacksSome && System.nanoTime() - createdNs > RETRY_INTERVAL.toNanos()) {
            held = create(version);
        }
        if (!held.isEmpty()) {
            client.advanceCursor(name, held, version);
        }
        tables = held;
    }

    private List<String> create(long version) {
        var found = new ArrayList<String>();
        var lacking = new ArrayList<String>();
        for (String stream : streams) {
            var described = client.describeStream(stream);
            boolean hasRoom = described.getCursorsCount() < CURSORS_OF_TABLE_MAX
                    || described.getCursorsList().stream().anyMatch(of -> of.getConsumer().equals(name));
            if (described.getStream().getIsTable()) {
                (hasRoom ? found : lacking).add(stream);
            }
        }
        var request = PullRequest.newBuilder().setConsumer(name).addAllStreams(found).setAfter(version);
        if (!found.isEmpty() && !Cursors.createLeased(client, request, LEASE)) {
            lacking.addAll(found);
            found.clear();
        }
        if (!lacking.isEmpty()) {
            LOG.warn("a restore may lack the input from {}, because the nodes are older than the connector, "
                    + "or a table has {} cursors: set scan.consumer", lacking, CURSORS_OF_TABLE_MAX);
        }
        lacksSome = !lacking.isEmpty();
        createdNs = System.nanoTime();
        return found;
    }
}
