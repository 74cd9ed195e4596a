package millrace.flink;

import static com.google.protobuf.ByteString.copyFromUtf8;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.IOException;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import millrace.client.Client;
import millrace.client.Node;
import millrace.v1.AppendRequest;
import millrace.v1.Event;
import millrace.v1.PullRequest;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.util.ExceptionUtils;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.function.Executable;
import org.junit.jupiter.api.io.TempDir;

/** A node for each test class, and short ways to write and read it. */
abstract class ConnectorTestBase {
    static Node node;
    static Client client;

    @BeforeAll
    static void start(@TempDir Path directory) throws IOException {
        node = new Node(directory);
        client = Client.builder(node.address()).build();
    }

    @AfterAll
    static void stop() {
        client.close();
        node.close();
    }

    /** Each setting is NAME=VALUE. */
    static Configuration settings(String... settings) {
        var all = new Configuration();
        for (String setting : settings) {
            String[] pair = setting.split("=", 2);
            all.setString(pair[0], pair[1]);
        }
        return all;
    }

    /** Single quotes stand for double quotes. Without a value it is a delete. */
    static Event event(String stream, String key, String value, String... headers) {
        var event = Event.newBuilder().setStream(stream).setDelete(value == null);
        if (key != null) {
            event.setKey(copyFromUtf8(key));
        }
        if (value != null) {
            event.setValue(copyFromUtf8(value.replace('\'', '"')));
        }
        settings(headers).toMap().forEach((name, text) -> event.addHeadersBuilder()
                .setName(copyFromUtf8(name)).setValue(copyFromUtf8(text.replace('\'', '"'))));
        return event.build();
    }

    static long commit(Event... events) {
        Arrays.stream(events).map(Event::getStream).distinct().forEach(client::createStream);
        return client.append(AppendRequest.newBuilder().addAllAppends(List.of(events)).build()).getVersion();
    }

    static List<String> values(String stream) {
        var values = new ArrayList<String>();
        try (var pull = client.pull(PullRequest.newBuilder().addStreams(stream).build())) {
            for (var version = pull.next(); version != null; version = pull.next()) {
                for (var record : version.getRecordsList()) {
                    values.add(record.getValue().toStringUtf8().replace('"', '\''));
                }
            }
        }
        return values;
    }

    static void assertFails(String message, Executable action) {
        String trace = ExceptionUtils.stringifyException(assertThrows(Exception.class, action));
        assertTrue(trace.contains(message), trace);
    }
}
