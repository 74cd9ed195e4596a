package millrace.flink;

import static millrace.flink.MillraceOptions.STREAMS;
import static org.apache.flink.util.Preconditions.checkArgument;
import static org.apache.flink.util.Preconditions.checkState;

import com.google.protobuf.ByteString;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Collection;
import java.util.List;
import java.util.Objects;
import java.util.concurrent.locks.LockSupport;
import java.util.stream.IntStream;
import millrace.client.Client;
import millrace.client.MillraceException;
import millrace.v1.PullRequest;
import millrace.v1.Query;
import millrace.v1.ReadRequest;
import org.apache.flink.annotation.Internal;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.table.connector.Projection;
import org.apache.flink.table.data.RowData;
import org.apache.flink.table.functions.FunctionContext;
import org.apache.flink.table.functions.LookupFunction;
import org.apache.flink.table.types.logical.RowType;

/** A lookup join's reads of a typed table's latest rows. Flink needs it to be public. */
@Internal
public final class TypedLookup extends LookupFunction {
    private static final long serialVersionUID = 1;
    private static final long PAUSE_NS = 100_000_000;

    private final Configuration options;
    private final TablePlan plan;
    private final RowDecoder decoder;
    private final RowEncoder prefix;
    // The join's columns, in a row of the table and in a lookup's key.
    private final int[] columns;
    private final RowData.FieldGetter[] wanted;
    private transient Client client;

    TypedLookup(Configuration options, TablePlan plan, RowType type, int[] columns) {
        var schema = plan.streams().get(options.get(STREAMS).get(0)).getSchema();
        var keyType = (RowType) Projection.of(columns).project(type);
        int count = (int) schema.getKeyList().stream().takeWhile(keyType.getFieldNames()::contains).count();
        checkArgument(count > 0, "a lookup join needs the first columns of the key %s", schema.getKeyList());
        this.options = options;
        this.plan = plan.reading(type.getFieldNames());
        this.columns = columns;
        decoder = new RowDecoder(type);
        // The table's limits may be raised while the job runs.
        var unlimited = schema.toBuilder();
        unlimited.getColumnsBuilderList().forEach(of -> of.setType(of.getType().split("\\(")[0]));
        prefix = RowEncoder.keys(keyType, unlimited.build(), count);
        wanted = new RowData.FieldGetter[columns.length];
        Arrays.setAll(wanted, i -> RowData.createFieldGetter(keyType.getTypeAt(i).copy(true), i));
    }

    @Override
    public void open(FunctionContext context) {
        client = MillraceOptions.connect(options);
    }

    @Override
    public Collection<RowData> lookup(RowData key) {
        var query = Query.newBuilder().setTable(options.get(STREAMS).get(0));
        try {
            // Only a range can be continued on another page.
            byte[] bound = prefix.serialize(key);
            query.setBegin(ByteString.copyFrom(bound));
            bound[bound.length - 1]++;
            query.setEnd(ByteString.copyFrom(bound));
        } catch (IllegalArgumentException noRowHasSuchAKey) {
            return List.of();
        }
        var rows = new ArrayList<RowData>();
        for (var found : scanFinished(query.build())) {
            var row = decoder.decode(found.getValue().toByteArray());
            if (IntStream.range(0, columns.length).allMatch(i -> !key.isNullAt(i)
                    && Objects.deepEquals(wanted[i].getFieldOrNull(key), row.getField(columns[i])))) {
                rows.add(row);
            }
        }
        return rows;
    }

    @Override
    public void close() {
        if (client != null) {
            client.close();
        }
    }

    /** An unfinished table may lack rows, and the join would not ask again. */
    private List<millrace.v1.Row> scanFinished(Query query) {
        long endNs = System.nanoTime() + options.get(MillraceOptions.TIMEOUT).toNanos();
        while (true) {
            try {
                var rows = new ArrayList<millrace.v1.Row>();
                if (isFinished(query.getTable(), scan(query, rows))) {
                    return rows;
                }
            } catch (MillraceException error) {
                if (!List.of("too_old", "trimmed").contains(error.code())) {
                    throw error;
                }
            }
            checkState(System.nanoTime() < endNs, "%s is still unfinished", query.getTable());
            LockSupport.parkNanos(PAUSE_NS);
        }
    }

    /** Returns the rows' version. */
    private long scan(Query query, List<millrace.v1.Row> rows) {
        var request = ReadRequest.newBuilder().addReads(query);
        while (true) {
            var response = client.read(request.build());
            rows.addAll(response.getResults(0).getRowsList());
            if (!response.getResults(0).getMore()) {
                return response.getVersion();
            }
            var afterLast = rows.get(rows.size() - 1).getKey().concat(ByteString.copyFrom(new byte[1]));
            request.setVersion(response.getVersion()).getReadsBuilder(0).setBegin(afterLast);
        }
    }

    private boolean isFinished(String table, long version) {
        var found = client.describeStream(table);
        plan.check(found.getStream());
        plan.check(table, found.getSchema());
        try (var pull = client.pull(PullRequest.newBuilder().addStreams(table).setAfter(version).build())) {
            return !pull.next().getUnfinished();
        }
    }
}
