package millrace.flink;

import java.util.Optional;
import millrace.client.Client;
import millrace.v1.DescribeStreamResponse;
import millrace.v1.Schema;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.runtime.execution.SuppressRestartsException;

/** A sink's typed table. One that is created again would get only the rows that change afterwards. */
record BoundTable(String name, long id) {
    static final long UNKNOWN_ID = 0;

    /** Creates a table only if that was missing when the job was planned, and the sink has not committed. */
    static DescribeStreamResponse open(
            Client client, Configuration options, String name, Schema schema, long plannedId) {
        var found = Lookups.describe(client, name);
        // It also fails for a table that another client has created meanwhile without a schema.
        if (plannedId == UNKNOWN_ID && (found.isEmpty() ? !hasCommitted(client, options) : !isTyped(found))) {
            client.createTyped(name, schema);
            found = Lookups.describe(client, name);
        }
        return found.filter(table -> plannedId == UNKNOWN_ID || table.getStream().getId() == plannedId)
                .orElseThrow(() -> deleted(name));
    }

    void check(Client client) {
        if (Lookups.describe(client, name).filter(table -> table.getStream().getId() == id).isEmpty()) {
            throw deleted(name);
        }
    }

    private static boolean isTyped(Optional<DescribeStreamResponse> found) {
        return found.filter(table -> table.getStream().getIsTable() && table.getSchema().getIsTyped())
                .isPresent();
    }

    private static SuppressRestartsException deleted(String name) {
        return new SuppressRestartsException(new IllegalStateException("the target " + name
                + " was deleted, and this job would write only later changes: start a new job, with "
                + "a sink.name that has no progress"));
    }

    private static boolean hasCommitted(Client client, Configuration options) {
        String progress = options.get(MillraceOptions.PROGRESS_TABLE);
        return Lookups.describe(client, progress).isPresent() && client.run(
                transaction -> transaction.get(progress, options.get(MillraceOptions.SINK_NAME))).isPresent();
    }
}
