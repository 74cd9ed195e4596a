import java.nio.file.Files;
import java.nio.file.Path;
import java.util.regex.Pattern;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.table.api.TableEnvironment;

/** Runs a script whose statements end a line with a semicolon. Arguments: FILE [SETTING=VALUE]... */
public class FlinkSql {
    // Only Flink's SQL client understands SET.
    static final Pattern SET = Pattern.compile("SET '(.+)' = '(.*)'");

    public static void main(String[] arguments) throws Exception {
        var settings = new Configuration();
        for (int i = 1; i < arguments.length; i++) {
            var pair = arguments[i].split("=", 2);
            settings.setString(pair[0], pair[1]);
        }
        var tables = TableEnvironment.create(settings);
        var inserts = tables.createStatementSet();
        for (var statement : Files.readString(Path.of(arguments[0])).split(";\\n\\s*")) {
            var set = SET.matcher(statement);
            if (set.matches()) {
                tables.getConfig().set(set.group(1), set.group(2));
            } else if (statement.startsWith("INSERT")) {
                inserts.addInsertSql(statement);
            } else {
                tables.executeSql(statement);
            }
        }
        inserts.execute().await();
    }
}
