package millrace.flink;

import java.util.Objects;

/** An input of the sink. Without a key it is an event for a stream, and without a value a delete. */
public record Mutation(String stream, byte[] key, byte[] value) {
    public static Mutation append(String stream, byte[] value) {
        return new Mutation(stream, null, Objects.requireNonNull(value, "value"));
    }

    public static Mutation put(String table, byte[] key, byte[] value) {
        Objects.requireNonNull(key, "key");
        return new Mutation(table, key, Objects.requireNonNull(value, "value"));
    }

    public static Mutation delete(String table, byte[] key) {
        return new Mutation(table, Objects.requireNonNull(key, "key"), null);
    }
}
