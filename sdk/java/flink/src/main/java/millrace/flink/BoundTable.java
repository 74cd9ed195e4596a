package millrace.flink;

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
        boolean isPlanned = found.map(table -> plannedId == UNKNOWN_ID || idOf(table) == plannedId)
                .orElseGet(() -> plannedId == UNKNOWN_ID && !hasCommitted(client, options));
        if (!isPlanned) {
            throw deleted(name);
        }
        if (found.filter(table -> hasColumns(table.getSchema(), schema)).isPresent()) {
            return found.get();
        }
        // For a table that exists, it checks that the sink's rows fit.
        long id = client.createTyped(name, schema).getId();
        if (found.filter(table -> idOf(table) != id).isPresent()) {
            throw deleted(name);
        }
        return client.describeStream(name);
    }

    void check(Client client) {
        if (Lookups.describe(client, name).filter(table -> idOf(table) == id).isEmpty()) {
            throw deleted(name);
        }
    }

    private static long idOf(DescribeStreamResponse table) {
        return table.getStream().getId();
    }

    private static boolean hasColumns(Schema found, Schema wanted) {
        return found.getIsTyped() && found.getColumnsList().equals(wanted.getColumnsList())
                && found.getKeyList().equals(wanted.getKeyList());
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
