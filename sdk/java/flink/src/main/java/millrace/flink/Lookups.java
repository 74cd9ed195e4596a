package millrace.flink;

import java.util.ArrayList;
import java.util.List;
import java.util.Optional;
import java.util.stream.Collectors;
import millrace.client.Client;
import millrace.client.MillraceException;
import millrace.v1.DescribeStreamResponse;
import millrace.v1.ReadRequest;
import millrace.v1.Stream;

/** Small requests that several classes make. */
final class Lookups {
    private Lookups() {}

    static long latestVersion(Client client) {
        return client.read(ReadRequest.getDefaultInstance()).getVersion();
    }

    static Optional<DescribeStreamResponse> describe(Client client, String stream) {
        try {
            return Optional.of(client.describeStream(stream));
        } catch (MillraceException error) {
            if (!List.of("unknown_stream", "bad_name").contains(error.code())) {
                throw error;
            }
            return Optional.empty();
        }
    }

    /** The stream, and the further partitions of a Kafka topic of its name. */
    static List<String> partitions(Client client, String topic) {
        var names = new ArrayList<>(List.of(topic));
        if (!topic.contains("/")) {
            var others =
                    client.listStreams(topic + "/").stream().map(Stream::getName).collect(Collectors.toSet());
            while (others.contains(topic + "/" + names.size())) {
                names.add(topic + "/" + names.size());
            }
        }
        return names;
    }
}
