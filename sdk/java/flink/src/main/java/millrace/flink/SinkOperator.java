package millrace.flink;

import static millrace.flink.MillraceOptions.BUFFER_BYTES_MAX;
import static millrace.flink.MillraceOptions.COMMIT_BYTES_MAX;
import static millrace.flink.MillraceOptions.PROGRESS_TABLE;
import static millrace.flink.MillraceOptions.SINK_NAME;
import static org.apache.flink.util.Preconditions.checkState;

import java.util.HashMap;
import java.util.Map;
import millrace.client.Client;
import millrace.client.MillraceException;
import millrace.v1.Stream;
import org.apache.flink.api.common.state.ListState;
import org.apache.flink.api.common.state.ListStateDescriptor;
import org.apache.flink.api.java.tuple.Tuple2;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.runtime.state.StateInitializationContext;
import org.apache.flink.runtime.state.StateSnapshotContext;
import org.apache.flink.streaming.api.operators.AbstractStreamOperator;
import org.apache.flink.streaming.api.operators.OneInputStreamOperator;
import org.apache.flink.streaming.runtime.streamrecord.StreamRecord;

/** Keeps its input in each checkpoint, and commits it once that is complete or restored. */
final class SinkOperator extends AbstractStreamOperator<Void>
        implements OneInputStreamOperator<Tuple2<Integer, Mutation>, Void> {
    private static final long serialVersionUID = 1;

    private final Configuration options;
    private transient Client client;
    private transient SinkBuffer buffer;
    private transient Committer committer;
    private transient ListState<byte[]> state;
    private transient Map<String, Boolean> isTable;
    private transient long bufferBytesMax;

    SinkOperator(Configuration options) {
        this.options = options;
    }

    @Override
    public void initializeState(StateInitializationContext context) throws Exception {
        CheckpointSettings.requireForSink(getRuntimeContext().getJobConfiguration());
        checkState(getRuntimeContext().getTaskInfo().getNumberOfParallelSubtasks() == 1,
                "the Millrace sink must have a parallelism of 1");
        client = MillraceOptions.connect(options);
        buffer = new SinkBuffer(options.get(COMMIT_BYTES_MAX).getBytes());
        bufferBytesMax = options.get(BUFFER_BYTES_MAX).getBytes();
        isTable = new HashMap<>();
        prepare(options.get(PROGRESS_TABLE), true);
        var descriptor = new ListStateDescriptor<>("commits", byte[].class);
        state = context.getOperatorStateStore().getListState(descriptor);
        committer = new Committer(client, options.get(PROGRESS_TABLE), options.get(SINK_NAME));
        committer.recover(state.get());
        state.clear();
    }

    @Override
    public void processElement(StreamRecord<Tuple2<Integer, Mutation>> element) {
        var mutation = element.getValue().f1;
        prepare(mutation.stream(), mutation.key() != null);
        buffer.add(mutation, element.getValue().f0);
        if (buffer.bytes() + committer.pendingBytes() > bufferBytesMax) {
            // Waiting would also hold back the checkpoint that frees the memory.
            throw new IllegalStateException("the uncommitted output exceeds sink.buffer-bytes-max ("
                    + bufferBytesMax + "): raise it, or take checkpoints more often");
        }
    }

    @Override
    public void snapshotState(StateSnapshotContext context) throws Exception {
        buffer.drain().forEach(request -> committer.add(context.getCheckpointId(), request));
        state.update(committer.snapshot());
    }

    @Override
    public void notifyCheckpointComplete(long checkpoint) throws Exception {
        super.notifyCheckpointComplete(checkpoint);
        committer.commitUpTo(checkpoint);
        state.clear();
    }

    @Override
    public void close() throws Exception {
        if (client != null) {
            client.close();
        }
        super.close();
    }

    /** Finds a wrong target before it is in a checkpoint, where it would fail every restore. */
    private void prepare(String name, boolean needsTable) {
        boolean found = isTable.computeIfAbsent(name, absent -> findOrCreate(name, needsTable).getIsTable());
        if (found != needsTable) {
            throw new IllegalStateException(name
                    + (found ? " is a table, so its rows need a key" : " must be a table to take keys"));
        }
    }

    private Stream findOrCreate(String name, boolean table) {
        try {
            return client.describeStream(name).getStream();
        } catch (MillraceException error) {
            if (!error.code().equals("unknown_stream")) {
                throw error;
            }
            return table ? client.createTable(name) : client.createStream(name);
        }
    }
}
