package millrace.flink;

import static millrace.flink.MillraceOptions.REPLACED_ID;
import static millrace.flink.MillraceOptions.SINK_NAME;
import static millrace.flink.MillraceOptions.STREAMS;

import java.time.Duration;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.TreeSet;
import millrace.client.Client;
import millrace.client.MillraceException;
import millrace.v1.DescribeStreamResponse;
import millrace.v1.Schema;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.table.catalog.CatalogBaseTable;
import org.apache.flink.table.catalog.CatalogDatabase;
import org.apache.flink.table.catalog.CatalogDatabaseImpl;
import org.apache.flink.table.catalog.CatalogFunction;
import org.apache.flink.table.catalog.CatalogTable;
import org.apache.flink.table.catalog.GenericInMemoryCatalog;
import org.apache.flink.table.catalog.ObjectPath;
import org.apache.flink.table.catalog.ResolvedCatalogBaseTable;
import org.apache.flink.table.catalog.UniqueConstraint;
import org.apache.flink.table.catalog.exceptions.CatalogException;
import org.apache.flink.table.catalog.exceptions.DatabaseNotEmptyException;
import org.apache.flink.table.catalog.exceptions.DatabaseNotExistException;
import org.apache.flink.table.catalog.exceptions.FunctionAlreadyExistException;
import org.apache.flink.table.catalog.exceptions.FunctionNotExistException;
import org.apache.flink.table.catalog.exceptions.TableAlreadyExistException;
import org.apache.flink.table.catalog.exceptions.TableNotExistException;
import org.apache.flink.table.factories.FactoryUtil;
import org.apache.flink.table.types.logical.RowType;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;

/**
 * The streams with schemas, as tables. A name's first dot ends its database. The base class has the defaults
 * for what Millrace does not store, such as statistics and partitions.
 */
final class MillraceCatalog extends GenericInMemoryCatalog {
    /** The database of the names without a dot. */
    static final String UNQUALIFIED = "default";
    private static final Logger LOG = LoggerFactory.getLogger(MillraceCatalog.class);
    private static final Duration OPEN_TIMEOUT = Duration.ofSeconds(15);

    private final Configuration options;
    // Without a table, functions last for the session.
    private final String functionTable;
    // CREATE OR REPLACE TABLE gets the table that it has just created, which does not exist yet.
    private final ThreadLocal<Map<ObjectPath, CatalogTable>> replacement = ThreadLocal.withInitial(Map::of);
    private Client client;
    private StoredFunctions functions;

    MillraceCatalog(String name, String database, String functionTable, Configuration options) {
        super(name, database);
        this.functionTable = functionTable;
        this.options = options;
    }

    /** Overrides a method that only Flink 1.20 has. It would refuse a CREATE TABLE without options. */
    public boolean supportsManagedTable() {
        return false;
    }

    @Override
    public void open() {
        // The default timeout suits a running job, but not a mistyped address.
        var timeout = options.get(MillraceOptions.TIMEOUT, OPEN_TIMEOUT);
        try (var first = MillraceOptions.connect(options.clone().set(MillraceOptions.TIMEOUT, timeout))) {
            Lookups.latestVersion(first);
        }
        client = MillraceOptions.connect(options);
        functions = functionTable == null ? null : new StoredFunctions(client, functionTable);
    }

    @Override
    public void close() {
        if (client != null) {
            client.close();
        }
    }

    /** A created database lasts for the session, and then for as long as it has a table. */
    @Override
    public List<String> listDatabases() {
        var names = new TreeSet<>(super.listDatabases());
        client.listStreams("").forEach(stream -> names.add(path(stream.getName()).getDatabaseName()));
        names.add(UNQUALIFIED);
        return List.copyOf(names);
    }

    @Override
    public boolean databaseExists(String name) {
        return name.equals(UNQUALIFIED) || super.databaseExists(name)
                || !client.listStreams(name + ".").isEmpty();
    }

    @Override
    public CatalogDatabase getDatabase(String name) throws DatabaseNotExistException {
        if (!databaseExists(name)) {
            throw new DatabaseNotExistException(getName(), name);
        }
        return new CatalogDatabaseImpl(Map.of(), null);
    }

    @Override
    public List<String> listTables(String database) throws DatabaseNotExistException {
        getDatabase(database);
        return client.listStreams(database.equals(UNQUALIFIED) ? "" : database + ".").stream()
                .map(stream -> path(stream.getName()))
                .filter(path -> path.getDatabaseName().equals(database) && tableExists(path))
                .map(ObjectPath::getObjectName).toList();
    }

    @Override
    public boolean tableExists(ObjectPath path) {
        return describe(path).isPresent();
    }

    @Override
    public CatalogBaseTable getTable(ObjectPath path) throws TableNotExistException {
        if (replacement.get().isEmpty() || !ReplacedTable.isCaller()) {
            replacement.remove();
        } else if (replacement.get().containsKey(path)) {
            return replacement.get().get(path);
        }
        var found = describe(path).orElseThrow(() -> new TableNotExistException(getName(), path));
        var streams = Map.of(STREAMS.key(), String.join(";", Lookups.partitions(client, stream(path))));
        return define(found, found.getSchema(), streams);
    }

    @Override
    public void createTable(ObjectPath path, CatalogBaseTable table, boolean ignoreIfExists)
            throws TableAlreadyExistException {
        replacement.remove();
        var found = describe(path);
        if (found.isEmpty()) {
            client.createTyped(stream(path), schemaOf(path, table));
        } else if (ReplacedTable.isCaller()) {
            String id = Long.toString(found.get().getStream().getId());
            var own = Map.of(STREAMS.key(), stream(path), REPLACED_ID.key(), id);
            replacement.set(Map.of(path, define(found.get(), schemaOf(path, table), own)));
        } else if (!ignoreIfExists) {
            throw new TableAlreadyExistException(getName(), path);
        }
    }

    @Override
    public void dropTable(ObjectPath path, boolean ignoreIfNotExists) throws TableNotExistException {
        var found = describe(path);
        if (found.isEmpty() && !ignoreIfNotExists) {
            throw new TableNotExistException(getName(), path);
        }
        found.ifPresent(MillraceCatalog::checkUnused);
        if (found.isPresent() && !ReplacedTable.isCaller()) {
            client.deleteStream(stream(path));
        }
    }

    @Override
    public void alterTable(ObjectPath path, CatalogBaseTable table, boolean ignoreIfNotExists) {
        throw new CatalogException("change the columns of " + path + " with millrace stream schema");
    }

    @Override
    public void renameTable(ObjectPath path, String name, boolean ignoreIfNotExists) {
        throw new CatalogException("Millrace cannot rename " + path);
    }

    @Override
    public void dropDatabase(String name, boolean ignoreIfNotExists, boolean cascade)
            throws DatabaseNotExistException, DatabaseNotEmptyException {
        if (name.equals(UNQUALIFIED) || !client.listStreams(name + ".").isEmpty()) {
            throw new CatalogException("the database " + name + " ends with its last table");
        }
        super.dropDatabase(name, ignoreIfNotExists, cascade);
    }

    @Override
    public List<String> listFunctions(String database) throws DatabaseNotExistException {
        getDatabase(database);
        return functions == null ? super.listFunctions(database) : functions.list(database);
    }

    @Override
    public boolean functionExists(ObjectPath path) {
        return functions == null ? super.functionExists(path) : functions.find(path).isPresent();
    }

    @Override
    public CatalogFunction getFunction(ObjectPath path) throws FunctionNotExistException {
        return functions == null ? super.getFunction(path)
                : functions.find(path).orElseThrow(() -> new FunctionNotExistException(getName(), path));
    }

    @Override
    public void createFunction(ObjectPath path, CatalogFunction function, boolean ignoreIfExists)
            throws FunctionAlreadyExistException, DatabaseNotExistException {
        getDatabase(path.getDatabaseName());
        if (functions == null) {
            LOG.warn("the function {} lasts only for this session: set the catalog's function-table", path);
            super.createFunction(path, function, ignoreIfExists);
        } else if (!functions.write(path, function, false) && !ignoreIfExists) {
            throw new FunctionAlreadyExistException(getName(), path);
        }
    }

    @Override
    public void alterFunction(ObjectPath path, CatalogFunction function, boolean ignoreIfNotExists)
            throws FunctionNotExistException {
        if (functions == null) {
            super.alterFunction(path, function, ignoreIfNotExists);
        } else if (!functions.write(path, function, true) && !ignoreIfNotExists) {
            throw new FunctionNotExistException(getName(), path);
        }
    }

    @Override
    public void dropFunction(ObjectPath path, boolean ignoreIfNotExists) throws FunctionNotExistException {
        if (functions == null) {
            super.dropFunction(path, ignoreIfNotExists);
        } else if (!functions.write(path, null, true) && !ignoreIfNotExists) {
            throw new FunctionNotExistException(getName(), path);
        }
    }

    /** A table that is created again must not inherit the progress of its sink. */
    static String sinkName(String stream, long id) {
        return stream + "/" + id;
    }

    static void checkUnused(DescribeStreamResponse table) {
        if (!table.getSchema().getSource().isEmpty() || hasConsumers(table)) {
            throw new CatalogException(path(table.getStream().getName())
                    + " has a source or consumers: use millrace stream delete");
        }
    }

    private CatalogTable define(DescribeStreamResponse table, Schema schema, Map<String, String> own) {
        var columns = org.apache.flink.table.api.Schema.newBuilder();
        for (var column : schema.getColumnsList()) {
            var type = ColumnTypes.toFlink(column.getType());
            columns.column(column.getName(), column.getNotNull() ? type.notNull() : type);
        }
        if (schema.getKeyCount() > 0) {
            columns.primaryKey(schema.getKeyList());
        }
        var all = new HashMap<>(options.toMap());
        all.put(FactoryUtil.CONNECTOR.key(), "millrace");
        all.put(SINK_NAME.key(), sinkName(table.getStream().getName(), table.getStream().getId()));
        all.putAll(own);
        return CatalogTable.newBuilder().schema(columns.build()).options(all).build();
    }

    private static Schema schemaOf(ObjectPath path, CatalogBaseTable table) {
        var schema = ((ResolvedCatalogBaseTable<?>) table).getResolvedSchema();
        if (!(table instanceof CatalogTable plain) || plain.isPartitioned() || !table.getOptions().isEmpty()
                || !schema.getWatermarkSpecs().isEmpty()
                || !schema.getColumns().stream().allMatch(column -> column.isPhysical())) {
            throw new CatalogException("Millrace stores only columns and a key: use CREATE TEMPORARY for "
                    + path);
        }
        var key = schema.getPrimaryKey().map(UniqueConstraint::getColumns).orElse(List.of());
        return ColumnTypes.toSchema((RowType) schema.toPhysicalRowDataType().getLogicalType(), key);
    }

    private Optional<DescribeStreamResponse> describe(ObjectPath path) {
        try {
            return Lookups.describe(client, stream(path)).filter(DescribeStreamResponse::hasSchema);
        } catch (MillraceException error) {
            // The planner also probes names that the query does not mean.
            if (error.code().equals("permission_denied")) {
                return Optional.empty();
            }
            throw error;
        }
    }

    private static boolean hasConsumers(DescribeStreamResponse table) {
        return table.getCursorsList().stream()
                .anyMatch(cursor -> !cursor.hasLeaseMs()
                        || !cursor.getConsumer().startsWith(DefaultCursors.PREFIX));
    }

    private static String stream(ObjectPath path) {
        return path.getDatabaseName().equals(UNQUALIFIED) ? path.getObjectName() : path.getFullName();
    }

    private static ObjectPath path(String stream) {
        String[] parts = stream.split("\\.", 2);
        boolean isQualified = parts.length == 2 && !parts[1].isEmpty()
                && !List.of("", UNQUALIFIED).contains(parts[0]);
        return isQualified ? new ObjectPath(parts[0], parts[1]) : new ObjectPath(UNQUALIFIED, stream);
    }
}
