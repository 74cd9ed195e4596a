package millrace.flink;

import static millrace.flink.MillraceOptions.BUFFER_BYTES_MAX;
import static millrace.flink.MillraceOptions.SINK_GROUP;

import java.util.List;
import org.apache.flink.api.java.tuple.Tuple2;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.streaming.runtime.streamrecord.StreamRecord;

/** Writes and commits in one task. */
final class SinkOperator extends CommitOperator<Tuple2<Integer, Mutation>, Void> {
    private static final long serialVersionUID = 1;

    private transient ChunkWriter writer;

    SinkOperator(Configuration options) {
        super(options);
    }

    @Override
    public void open() {
        var sentBytes = getMetricGroup().counter("numBytesSend");
        writer = new ChunkWriter(client, options, options.get(BUFFER_BYTES_MAX).getBytes(), sentBytes);
    }

    @Override
    public void processElement(StreamRecord<Tuple2<Integer, Mutation>> element) {
        writer.add(element.getValue().f1, element.getValue().f0);
    }

    @Override
    List<Prepared> takePrepared() {
        // A group's backlogs pass through the JobManager.
        return List.of(options.contains(SINK_GROUP)
                ? writer.prepare() : writer.prepareInline(committer.inlineBytes()));
    }
}
