import java.math.BigDecimal;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.HexFormat;
import java.util.List;
import java.util.Map;
import java.util.Scanner;
import java.util.stream.IntStream;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.shaded.jackson2.com.fasterxml.jackson.databind.ObjectMapper;
import org.apache.flink.table.api.TableEnvironment;
import org.apache.flink.util.ExceptionUtils;

/** Runs each line's statements in a new session, and prints the last one's job or rows, or the error. */
public class FlinkClient {
    public record Request(Map<String, String> settings, List<String> statements) {}

    public static void main(String[] arguments) throws Exception {
        var json = new ObjectMapper();
        for (var lines = new Scanner(System.in); lines.hasNextLine();) {
            Object reply;
            try {
                reply = Map.of("result", run(json.readValue(lines.nextLine(), Request.class)));
            } catch (Exception error) {
                reply = Map.of("error", ExceptionUtils.stringifyException(error));
            }
            System.out.write(json.writeValueAsBytes(reply));
            System.out.println();
        }
    }

    static Object run(Request request) {
        var tables = TableEnvironment.create(Configuration.fromMap(request.settings));
        String last = request.statements.remove(request.statements.size() - 1);
        request.statements.forEach(tables::executeSql);
        var result = tables.executeSql(last);
        if (!last.startsWith("SELECT")) {
            return result.getJobClient().map(job -> job.getJobID().toString()).orElse("");
        }
        var rows = new ArrayList<>();
        result.collect().forEachRemaining(
                row -> rows.add(show(IntStream.range(0, row.getArity()).mapToObj(row::getField).toArray())));
        return rows;
    }

    static Object show(Object value) {
        if (value instanceof Object[] items) {
            return Arrays.stream(items).map(FlinkClient::show).toList();
        } else if (value instanceof byte[] bytes) {
            return Map.of("hex", HexFormat.of().formatHex(bytes));
        } else if (value instanceof BigDecimal number) {
            return number.stripTrailingZeros().toPlainString();
        }
        return value == null || value instanceof Boolean ? value : value.toString();
    }
}
