package millrace.flink;

import static org.apache.flink.util.Preconditions.checkArgument;

import java.nio.file.Path;
import java.time.Duration;
import java.util.List;
import java.util.Set;
import millrace.client.Client;
import org.apache.flink.configuration.ConfigOption;
import org.apache.flink.configuration.ConfigOptions;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.configuration.MemorySize;

/** The options of SQL tables and of the DataStream API. docs/src/flink.md explains them. */
public final class MillraceOptions {
    public static final ConfigOption<List<String>> ADDRESSES = list("addresses");
    public static final ConfigOption<List<String>> STREAMS = list("streams");
    public static final ConfigOption<Duration> TIMEOUT =
            ConfigOptions.key("timeout").durationType().defaultValue(Duration.ofMinutes(2));
    public static final ConfigOption<Boolean> TLS = flag("tls.enabled");
    public static final ConfigOption<String> TLS_CA = text("tls.ca");
    public static final ConfigOption<String> TLS_CERT = text("tls.cert");
    public static final ConfigOption<String> TLS_KEY = text("tls.key");
    public static final ConfigOption<String> TLS_NAME = text("tls.name");
    public static final ConfigOption<String> USER = text("user");
    public static final ConfigOption<String> PASSWORD = text("password");

    public static final ConfigOption<String> PREFIX = text("scan.prefix");
    public static final ConfigOption<List<String>> REMOVED = list("scan.removed-streams");
    public static final ConfigOption<String> CONSUMER = text("scan.consumer");
    public static final ConfigOption<Start> START =
            ConfigOptions.key("scan.start").enumType(Start.class).defaultValue(Start.OLDEST);
    public static final ConfigOption<Boolean> BOUNDED = flag("scan.bounded");
    public static final ConfigOption<List<String>> INSERT_ONLY = list("scan.insert-only");
    public static final ConfigOption<Boolean> ACCEPT_PARTIAL = flag("scan.accept-partial-rows");
    public static final ConfigOption<Boolean> ACCEPT_TRIMMED = flag("scan.accept-trimmed-streams");
    public static final ConfigOption<Boolean> ACCEPT_INCOMPLETE = flag("scan.accept-incomplete-topics");
    public static final ConfigOption<Boolean> ACCEPT_CHANGED_QUERY = flag("scan.accept-changed-query");
    public static final ConfigOption<Duration> IDLE_LAG =
            ConfigOptions.key("scan.idle-watermark-lag").durationType().noDefaultValue();
    public static final ConfigOption<MemorySize> VERSION_BYTES_MAX = size("scan.version-bytes-max", 128);

    public static final ConfigOption<String> SINK_NAME = text("sink.name");
    public static final ConfigOption<String> SINK_GROUP = text("sink.group");
    public static final ConfigOption<String> PROGRESS_TABLE =
            ConfigOptions.key("sink.progress-table").stringType().defaultValue("flink/sinks");
    public static final ConfigOption<MemorySize> BUFFER_BYTES_MAX = size("sink.buffer-bytes-max", 128);
    public static final ConfigOption<MemorySize> COMMIT_BYTES_MAX = size("sink.commit-bytes-max", 16);
    public static final ConfigOption<Boolean> REPLACE_ROWS = flag("sink.replace-rows");
    public static final ConfigOption<Boolean> REFUSE_STALE =
            ConfigOptions.key("sink.refuse-stale-rows").booleanType().noDefaultValue();

    // Not for users: the SQL source sets it for a format that has old rows of its own.
    static final ConfigOption<Boolean> NEEDS_HISTORY = flag("internal.needs-history");
    // The source retracts the rows of its streams, except those of scan.insert-only.
    static final ConfigOption<Boolean> KEEPS_ROWS = flag("internal.keeps-rows");
    // The job takes periodic checkpoints. A source's reader cannot see that setting.
    static final ConfigOption<Boolean> HAS_CHECKPOINTS = flag("internal.has-checkpoints");
    // A batch scan's consumer. Its cursors only keep the input while the scan runs.
    static final ConfigOption<String> TEMPORARY_CONSUMER = text("internal.temporary-consumer");
    // The catalog sets it for a ReplacedTable.
    static final ConfigOption<Long> REPLACED_ID =
            ConfigOptions.key("internal.replaced-id").longType().noDefaultValue();

    static final Set<ConfigOption<?>> OPTIONAL = Set.of(
            STREAMS, TIMEOUT, TLS, TLS_CA, TLS_CERT, TLS_KEY, TLS_NAME, USER, PASSWORD,
            PREFIX, REMOVED, CONSUMER, START, BOUNDED, INSERT_ONLY, ACCEPT_PARTIAL, ACCEPT_TRIMMED,
            ACCEPT_INCOMPLETE, ACCEPT_CHANGED_QUERY, IDLE_LAG, VERSION_BYTES_MAX,
            SINK_NAME, SINK_GROUP, PROGRESS_TABLE, BUFFER_BYTES_MAX, COMMIT_BYTES_MAX, REFUSE_STALE,
            REPLACE_ROWS);

    /** Where a source without restored state starts. */
    public enum Start { OLDEST, NEWEST, CURSOR }

    private MillraceOptions() {}

    /** Runs while the job is built, where the TLS files need not exist. */
    static void checkConnection(Configuration options) {
        Client.builder(options.get(ADDRESSES).toArray(String[]::new)).timeout(options.get(TIMEOUT));
        checkArgument(options.contains(TLS_CERT) == options.contains(TLS_KEY), "set tls.cert with tls.key");
        checkArgument(options.contains(USER) == options.contains(PASSWORD), "set user with password");
    }

    static Client connect(Configuration options) {
        var client = Client.builder(options.get(ADDRESSES).toArray(String[]::new))
                .timeout(options.get(TIMEOUT))
                .versionBytesMax(options.get(VERSION_BYTES_MAX).getBytes());
        if (options.get(TLS)) {
            client.tls();
        }
        options.getOptional(TLS_CA).map(Path::of).ifPresent(client::tlsCa);
        options.getOptional(TLS_NAME).ifPresent(client::tlsName);
        options.getOptional(TLS_CERT)
                .ifPresent(file -> client.tlsCertificate(Path.of(file), Path.of(options.get(TLS_KEY))));
        options.getOptional(USER).ifPresent(user -> client.password(user, options.get(PASSWORD)));
        return client.build();
    }

    private static ConfigOption<String> text(String key) {
        return ConfigOptions.key(key).stringType().noDefaultValue();
    }

    private static ConfigOption<List<String>> list(String key) {
        return ConfigOptions.key(key).stringType().asList().defaultValues();
    }

    private static ConfigOption<Boolean> flag(String key) {
        return ConfigOptions.key(key).booleanType().defaultValue(false);
    }

    private static ConfigOption<MemorySize> size(String key, long mebibytes) {
        return ConfigOptions.key(key).memoryType().defaultValue(MemorySize.ofMebiBytes(mebibytes));
    }
}
