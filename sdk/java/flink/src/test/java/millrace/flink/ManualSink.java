package millrace.flink;

import static millrace.flink.MillraceOptions.PROGRESS_TABLE;
import static millrace.flink.MillraceOptions.SINK_NAME;

import java.io.IOException;
import java.util.List;
import java.util.UUID;
import millrace.client.Client;
import millrace.v1.TransactRequest;
import org.apache.flink.configuration.Configuration;

/** A sink whose checkpoints a test takes and completes. */
final class ManualSink {
    final Committer committer;
    private final Client client;
    private final Configuration options;

    ManualSink(Client client, String name, List<byte[]> state) throws IOException {
        this.client = client;
        options = new Configuration().set(PROGRESS_TABLE, "progress").set(SINK_NAME, name);
        client.createTable("progress");
        committer = new Committer(client, options);
        committer.recover(state);
        commitUpTo(0);
    }

    void add(long checkpoint, TransactRequest.Builder request) {
        byte[] bytes = request.build().toByteArray();
        var chunk = new Chunk(UUID.randomUUID().toString(), bytes, Chunk.INLINE, List.of());
        committer.add(checkpoint, new Prepared(List.of(chunk), 0));
    }

    List<byte[]> snapshot() throws IOException {
        return committer.snapshot();
    }

    void commitUpTo(long checkpoint) throws IOException {
        Publication.publish(client, options, List.of(committer.backlog(checkpoint)), true);
        committer.release(checkpoint, false);
    }
}
