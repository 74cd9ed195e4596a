package millrace.flink;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.google.gson.Gson;
import com.google.gson.GsonBuilder;
import com.google.gson.JsonObject;
import com.google.gson.JsonParseException;
import com.google.gson.Strictness;
import java.security.MessageDigest;
import java.security.NoSuchAlgorithmException;
import java.util.Base64;
import java.util.TreeMap;

/** Merges and compares captured rows. Gson keeps numbers as text, so they stay exact. */
final class JsonRows {
    private static final Gson JSON = new GsonBuilder().setStrictness(Strictness.STRICT).create();

    private JsonRows() {}

    static byte[] merge(LogRecord previous, LogRecord update) {
        var row = parse(previous, previous.value());
        row.asMap().putAll(parse(update, update.value()).asMap());
        return row.toString().getBytes(UTF_8);
    }

    /** Ignores the order of columns, and null ones, which an old row may omit. */
    static String digest(LogRecord record, byte[] row) throws NoSuchAlgorithmException {
        var columns = new TreeMap<>(parse(record, row).asMap());
        columns.values().removeIf(value -> value.isJsonNull());
        byte[] digest = MessageDigest.getInstance("SHA-256").digest(JSON.toJson(columns).getBytes(UTF_8));
        return Base64.getEncoder().encodeToString(digest);
    }

    static JsonObject parse(LogRecord record, byte[] row) {
        try {
            var object = JSON.fromJson(new String(row, UTF_8), JsonObject.class);
            record.check(object != null, "its row is empty");
            return object;
        } catch (JsonParseException error) {
            throw record.failure("its row is not a JSON object", error);
        }
    }
}
