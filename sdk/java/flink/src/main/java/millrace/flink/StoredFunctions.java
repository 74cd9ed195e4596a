package millrace.flink;

import static com.google.protobuf.ByteString.copyFromUtf8;

import java.util.ArrayList;
import java.util.List;
import java.util.Locale;
import java.util.Optional;
import millrace.client.Client;
import millrace.v1.Query;
import org.apache.flink.table.catalog.CatalogFunction;
import org.apache.flink.table.catalog.CatalogFunctionImpl;
import org.apache.flink.table.catalog.FunctionLanguage;
import org.apache.flink.table.catalog.ObjectPath;
import org.apache.flink.table.catalog.exceptions.CatalogException;
import org.apache.flink.table.resource.ResourceType;
import org.apache.flink.table.resource.ResourceUri;

/**
 * A catalog's functions, as the rows of a table. A key is the database, a line break and the name in lower
 * case. A value has lines: the format, the language, the class, and each resource's type and URI.
 */
record StoredFunctions(Client client, String table) {
    private static final String FORMAT = "1";
    private static final int LISTED_MAX = 10_000;

    List<String> list(String database) {
        if (!hasTable()) {
            return List.of();
        }
        String prefix = database + "\n";
        var query = Query.newBuilder().setTable(table).setPrefix(copyFromUtf8(prefix)).setLimit(LISTED_MAX);
        return client.run(transaction -> transaction.scan(query.build())).stream()
                .map(row -> row.getKey().toStringUtf8().substring(prefix.length())).toList();
    }

    Optional<CatalogFunction> find(ObjectPath path) {
        return hasTable() ? client.run(transaction -> transaction.get(table, key(path))).map(this::decode)
                : Optional.empty();
    }

    /** Sets the function, or deletes it for null. Returns false if its existence is not as expected. */
    boolean write(ObjectPath path, CatalogFunction function, boolean mustExist) {
        if (!hasTable()) {
            client.createTable(table);
        }
        return client.run(transaction -> {
            if (transaction.get(table, key(path)).isPresent() != mustExist) {
                return false;
            } else if (function == null) {
                transaction.delete(table, key(path));
            } else {
                transaction.put(table, key(path), encode(function));
            }
            return true;
        });
    }

    private boolean hasTable() {
        return Lookups.describe(client, table).isPresent();
    }

    private static String key(ObjectPath path) {
        return path.getDatabaseName() + "\n" + path.getObjectName().toLowerCase(Locale.ROOT);
    }

    private static String encode(CatalogFunction function) {
        var lines = new ArrayList<>(
                List.of(FORMAT, function.getFunctionLanguage().name(), function.getClassName()));
        function.getFunctionResources().forEach(of -> lines.add(of.getResourceType() + " " + of.getUri()));
        if (lines.stream().anyMatch(line -> line.contains("\n"))) {
            throw new CatalogException("a function's class and resources cannot have line breaks");
        }
        return String.join("\n", lines);
    }

    private CatalogFunction decode(String value) {
        var lines = List.of(value.split("\n", -1));
        if (lines.size() < 3 || !lines.get(0).equals(FORMAT)) {
            throw new CatalogException(table + " has a row that is no function of format " + FORMAT);
        }
        var resources = lines.stream().skip(3).map(line -> line.split(" ", 2))
                .map(parts -> new ResourceUri(ResourceType.valueOf(parts[0]), parts[1])).toList();
        return new CatalogFunctionImpl(lines.get(2), FunctionLanguage.valueOf(lines.get(1)), resources);
    }
}
