package millrace.flink;

import static millrace.flink.MillraceOptions.PREFIX;
import static millrace.flink.MillraceOptions.STREAMS;
import static org.apache.flink.util.Preconditions.checkArgument;
import static org.apache.flink.util.Preconditions.checkState;

import java.io.Serializable;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.Set;
import java.util.TreeMap;
import millrace.v1.DescribeStreamResponse;
import millrace.v1.PullResponse;
import millrace.v1.Schema;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.table.types.logical.RowType;

/**
 * A table's streams and their schemas when the job was planned.
 *
 * @param version a read version from after that
 * @param columns those that the job reads
 */
record TablePlan(long version, Map<String, DescribeStreamResponse> streams, List<String> columns)
        implements Serializable {
    static TablePlan read(Configuration options, RowType columns, Set<String> key) {
        checkArgument(!options.contains(PREFIX), "scan.prefix needs a format");
        try (var client = MillraceOptions.connect(options)) {
            var streams = new TreeMap<String, DescribeStreamResponse>();
            options.get(STREAMS).forEach(name -> streams.put(name, client.describeStream(name)));
            streams.forEach((name, stream) -> checkDeclaration(name, stream, columns, key));
            checkArgument(streams.values().stream().anyMatch(DescribeStreamResponse::hasSchema),
                    "%s has no schema: set a format, or declare one with millrace stream schema",
                    streams.keySet());
            // Flink would trust the order of a key's changes, which holds only within a stream.
            checkArgument(key.isEmpty() || streams.size() == 1
                    || Lookups.partitions(client, streams.firstKey().split("/")[0])
                            .containsAll(streams.keySet()),
                    "a row could move between the streams %s: declare no PRIMARY KEY", streams.keySet());
            return new TablePlan(Lookups.latestVersion(client), streams, columns.getFieldNames());
        }
    }

    TablePlan reading(List<String> names) {
        return new TablePlan(version, streams, names);
    }

    /** Events without a key, which no database changes. */
    boolean isAppendOnly() {
        return streams.values().stream().allMatch(of -> !of.getStream().getIsTable()
                && of.getSchema().getKeyCount() == 0 && of.getSchema().getSource().isEmpty());
    }

    /** A dropped column would silently read as NULL, and one of another type could be misread. */
    void check(PullResponse response) {
        response.getAddedList().forEach(this::check);
        response.getSchemasList().forEach(change -> check(change.getStream(), change.getSchema()));
    }

    void check(millrace.v1.Stream found) {
        checkState(found.getId() == streams.get(found.getName()).getStream().getId(),
                "%s was deleted and created again: start the job without its state", found.getName());
    }

    void check(String stream, Schema now) {
        var planned = streams.get(stream).getSchema();
        if (planned.getRevision() == 0 || now.getRevision() <= planned.getRevision()) {
            return;
        }
        checkState(now.getKeyList().equals(planned.getKeyList()),
                "the key of %s has changed to %s: start a new job", stream, now.getKeyList());
        for (String column : columns) {
            checkState(family(planned, column).equals(family(now, column)),
                    "column %s of %s was dropped or has another type: start a new job", column, stream);
        }
    }

    private static void checkDeclaration(
            String name, DescribeStreamResponse stream, RowType columns, Set<String> key) {
        if (!stream.hasSchema()) {
            return;
        }
        var schema = stream.getSchema();
        checkArgument(schema.getEnvelope().isEmpty(), "%s needs the format debezium-json", name);
        checkArgument(key.isEmpty() || key.equals(Set.copyOf(schema.getKeyList())),
                "the PRIMARY KEY %s is not the key of %s, %s", key, name, schema.getKeyList());
        for (var column : columns.getFields()) {
            var found = family(schema, column.getName());
            checkArgument(found.isPresent(), "%s has no column %s", name, column.getName());
            checkArgument(ColumnTypes.keepsValues(found.get(), column.getType()),
                    "column %s of %s would change as %s", column.getName(), name, column.getType());
            checkArgument(!key.contains(column.getName()) || !ColumnTypes.isTruncating(column.getType()),
                    "the key's column %s needs a precision of 6, or rows would merge", column.getName());
        }
    }

    private static Optional<String> family(Schema schema, String column) {
        return schema.getColumnsList().stream().filter(of -> of.getName().equals(column)).findAny()
                .map(of -> ColumnTypes.family(of.getType()));
    }
}
