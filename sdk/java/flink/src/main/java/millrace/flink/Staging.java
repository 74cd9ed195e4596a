package millrace.flink;

import static com.google.protobuf.ByteString.copyFromUtf8;
import static java.nio.charset.StandardCharsets.UTF_8;
import static org.apache.flink.util.Preconditions.checkState;

import java.io.IOException;
import java.util.List;
import java.util.UUID;
import millrace.client.Client;
import millrace.v1.AppendRequest;
import millrace.v1.Event;
import millrace.v1.PullRequest;
import millrace.v1.ReadStreamRequest;
import millrace.v1.TransactRequest;

/** The stream that holds a sink's output until it is committed. A cursor trims it. */
record Staging(Client client, String stream) {
    private static final String CONSUMER_NAME = "flink-sink";

    Staging(Client client, String progressTable, String sink) {
        // A sink's name may have any characters.
        this(client, progressTable + "/staged/" + UUID.nameUUIDFromBytes(sink.getBytes(UTF_8)));
    }

    /** Returns its offset. */
    long write(String id, TransactRequest request) {
        var event = Event.newBuilder().setStream(stream).setKey(copyFromUtf8(id))
                .setValue(request.toByteString());
        return client.append(AppendRequest.newBuilder().addAppends(event).build()).getOffsets(0).getOffset();
    }

    TransactRequest read(Chunk chunk) throws IOException {
        if (chunk.offset() == Chunk.INLINE) {
            return TransactRequest.parseFrom(chunk.request());
        }
        var request = ReadStreamRequest.newBuilder().setStream(stream).setOffset(chunk.offset()).setLimit(1);
        var records = client.readStream(request.build()).getRecordsList();
        checkState(!records.isEmpty() && records.get(0).getKey().toStringUtf8().equals(chunk.id()),
                "%s has lost the job's uncommitted output at offset %s", stream, chunk.offset());
        return TransactRequest.parseFrom(records.get(0).getValue());
    }

    /** Also frees what failed tasks have staged. */
    void releaseThrough(long version) {
        // Only a pull creates a cursor.
        if (client.describeStream(stream).getCursorsCount() == 0) {
            var request =
                    PullRequest.newBuilder().addStreams(stream).setConsumer(CONSUMER_NAME).setAfter(version);
            try (var pull = client.pull(request.build())) {
                pull.next();
            }
        }
        client.advanceCursor(CONSUMER_NAME, List.of(stream), version);
    }
}
