package millrace.flink;

import static millrace.flink.MillraceOptions.BUFFER_BYTES_MAX;
import static millrace.flink.MillraceOptions.REPLACED_ID;
import static millrace.flink.MillraceOptions.SINK_NAME;
import static org.apache.flink.util.Preconditions.checkState;

import java.io.IOException;
import java.util.ArrayList;
import java.util.Collection;
import java.util.List;
import java.util.Optional;
import millrace.client.Client;
import millrace.v1.CommitRequest;
import millrace.v1.Schema;
import org.apache.flink.api.connector.sink2.CommitterInitContext;
import org.apache.flink.api.connector.sink2.CommittingSinkWriter;
import org.apache.flink.api.connector.sink2.Sink;
import org.apache.flink.api.connector.sink2.SinkWriter;
import org.apache.flink.api.connector.sink2.SupportsCommitter;
import org.apache.flink.api.connector.sink2.WriterInitContext;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.core.io.SimpleVersionedSerializer;
import org.apache.flink.metrics.Counter;
import org.apache.flink.streaming.api.connector.sink2.CommittableMessage;
import org.apache.flink.streaming.api.connector.sink2.CommittableWithLineage;
import org.apache.flink.streaming.api.connector.sink2.SupportsPreCommitTopology;
import org.apache.flink.streaming.api.datastream.DataStream;
import org.apache.flink.streaming.api.datastream.DataStreamSink;
import org.apache.flink.streaming.runtime.streamrecord.StreamRecord;
import org.apache.flink.table.connector.ProviderContext;
import org.apache.flink.table.connector.sink.DataStreamSinkProvider;
import org.apache.flink.table.data.RowData;
import org.apache.flink.table.factories.FactoryUtil;

/**
 * Stages rows in parallel writers, so checkpoints hold only references. An operator before Flink's committer
 * commits them, because that one can neither hold output over checkpoints nor share a commit with others.
 *
 * @param schema null unless the target is typed
 * @param plannedId that of a typed target, if it existed when the job was planned
 */
record ParallelSink(Configuration options, MutationEncoder encoder, Schema schema, long plannedId)
        implements Sink<RowData>, SupportsCommitter<Prepared>, SupportsPreCommitTopology<Prepared, Prepared> {
    // Many writers share a TaskManager's heap.
    private static final long WRITER_BYTES_MAX = 16 << 20;

    DataStreamSinkProvider provider() {
        MillraceSink.checkOptions(options);
        return new DataStreamSinkProvider() {
            @Override
            public DataStreamSink<?> consumeDataStream(ProviderContext provider, DataStream<RowData> rows) {
                StaleRows.prevent(provider, rows, encoder, options);
                OperatorIds.assign(encoder, rows.getTransformation());
                var retracted = Retractions.enable(rows);
                var planned = options.getOptional(REPLACED_ID)
                        .map(id -> new ReplacedTable(id).replace(ParallelSink.this, provider, rows))
                        .orElse(ParallelSink.this);
                String name = planned.options().get(SINK_NAME);
                var sink = retracted.sinkTo(planned)
                        .name("Millrace " + name).uid("millrace-writer-" + name)
                        .setParallelism(getParallelism().orElse(rows.getParallelism()));
                // Otherwise a rescaled job would chain differently, which changes the ids of its operators.
                return getParallelism().isPresent() ? sink.disableChaining() : sink;
            }

            /** The planner then partitions the rows by key. */
            @Override
            public Optional<Integer> getParallelism() {
                return options.getOptional(FactoryUtil.SINK_PARALLELISM);
            }
        };
    }

    @Override
    public SinkWriter<RowData> createWriter(WriterInitContext context) throws IOException {
        var client = MillraceOptions.connect(options);
        try {
            encoder.open(context.asSerializationSchemaInitializationContext());
            long bytesMax = Math.min(WRITER_BYTES_MAX, options.get(BUFFER_BYTES_MAX).getBytes());
            var chunks = new ChunkWriter(client, options, bytesMax,
                    context.metricGroup().getNumBytesSendCounter());
            String name = encoder.stream();
            BoundTable table = null;
            if (schema != null && schema.getKeyCount() > 0) {
                var target = BoundTable.open(client, options, name, schema, plannedId);
                table = new BoundTable(name, target.getStream().getId());
                chunks.openTyped(name, target);
            } else if (schema != null) {
                client.createTyped(name, schema);
                chunks.openTyped(name, client.describeStream(name));
            }
            var sentRecords = context.metricGroup().getNumRecordsSendCounter();
            return new Writer(client, encoder, chunks, table, sentRecords);
        } catch (Exception error) {
            client.close();
            throw new IOException("cannot open the sink of " + encoder.stream(), error);
        }
    }

    @Override
    public DataStream<CommittableMessage<Prepared>> addPreCommitTopology(
            DataStream<CommittableMessage<Prepared>> prepared) {
        return prepared.global().transform("Commit", prepared.getType(), new Gather(options).after(prepared))
                .forceNonParallel().uid("commit").global();
    }

    @Override
    public org.apache.flink.api.connector.sink2.Committer<Prepared> createCommitter(
            CommitterInitContext context) {
        return new org.apache.flink.api.connector.sink2.Committer<>() {
            @Override
            public void commit(Collection<CommitRequest<Prepared>> requests) {
                checkState(requests.isEmpty(), "the operator before this one commits");
            }

            @Override
            public void close() {}
        };
    }

    @Override
    public SimpleVersionedSerializer<Prepared> getWriteResultSerializer() {
        return new Prepared.Serializer();
    }

    @Override
    public SimpleVersionedSerializer<Prepared> getCommittableSerializer() {
        return new Prepared.Serializer();
    }

    /** The table is null for any other target. */
    private record Writer(Client client, MutationEncoder encoder, ChunkWriter chunks, BoundTable table,
            Counter sentRecords) implements CommittingSinkWriter<RowData, Prepared> {
        @Override
        public void write(RowData row, Context context) {
            chunks.add(encoder.encode(row), 0);
            sentRecords.inc();
        }

        @Override
        public void flush(boolean isEnd) {}

        @Override
        public Collection<Prepared> prepareCommit() {
            if (table != null) {
                table.check(client);
            }
            return List.of(chunks.prepare());
        }

        @Override
        public void close() {
            client.close();
        }
    }

    private static final class Gather
            extends CommitOperator<CommittableMessage<Prepared>, CommittableMessage<Prepared>> {
        private static final long serialVersionUID = 1;

        private final ArrayList<Prepared> received = new ArrayList<>();

        Gather(Configuration options) {
            super(options);
        }

        /** A floor holds only if the checkpoint has the output of all writers. */
        @Override
        public void open() {
            CheckpointSettings.requireAligned(getRuntimeContext());
        }

        @Override
        public void processElement(StreamRecord<CommittableMessage<Prepared>> element) {
            if (element.getValue() instanceof CommittableWithLineage<Prepared> message) {
                received.add(message.getCommittable());
            }
        }

        @Override
        List<Prepared> takePrepared() {
            var all = List.copyOf(received);
            received.clear();
            return all;
        }
    }
}
