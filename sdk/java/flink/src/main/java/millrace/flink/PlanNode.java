package millrace.flink;

import static org.apache.flink.table.api.config.ExecutionConfigOptions.IDLE_STATE_RETENTION;

import java.time.Duration;
import java.util.List;
import java.util.Optional;
import java.util.regex.Pattern;
import java.util.stream.IntStream;
import java.util.stream.Stream;
import org.apache.flink.api.dag.Transformation;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.configuration.ReadableConfig;
import org.apache.flink.table.catalog.ContextResolvedTable;
import org.apache.flink.table.catalog.UniqueConstraint;
import org.apache.flink.table.connector.ChangelogMode;
import org.apache.flink.table.connector.ProviderContext;
import org.apache.flink.table.connector.source.ScanTableSource;
import org.apache.flink.table.factories.FactoryUtil;
import org.apache.flink.table.types.logical.RowType;
import org.apache.flink.types.RowKind;

/**
 * A node of Flink's execution plan. Unlike an operator, it has changelog modes and keys. It is read by
 * reflection, because the planner has its own class loader.
 */
record PlanNode(Object node, ReadableConfig job) {
    // Matches string literals too, to skip them.
    private static final Pattern COLUMN = Pattern.compile("'[^']*'|\\$(\\d+)");
    // These emit the columns of their first input, and may append others.
    private static final Pattern EXTENDS_ROWS =
            Pattern.compile("DropUpdateBefore|\\w*Correlate|LookupJoin|TemporalJoin|WindowTableFunction");
    // The plan does not state their TTL.
    private static final Pattern WITH_JOB_TTL =
            Pattern.compile("OverAggregate|GroupTableAggregate|PythonGroup(Table)?Aggregate");
    private static final String LOOKED_UP = "temporalTableSourceSpec";

    /** The context is a lambda that has captured the sink's node. */
    static PlanNode ofSink(ProviderContext context, ReadableConfig job) {
        return new PlanNode(Fields.read(context, "arg$1"), job);
    }

    String kind() {
        return node.getClass().getSimpleName().replace("StreamExec", "");
    }

    boolean has(String field) {
        return Fields.has(node, field);
    }

    /** The path has field names, separated by dots. */
    <T> T get(String path, Class<T> type) {
        Object value = node;
        for (String name : path.split("\\.")) {
            value = Fields.read(value, name);
        }
        return type.cast(value);
    }

    boolean is(String flag) {
        return has(flag) && get(flag, Boolean.class);
    }

    List<?> list(String path) {
        return get(path, List.class);
    }

    List<PlanNode> inputs() {
        return list("inputEdges").stream().map(edge -> new PlanNode(Fields.read(edge, "source"), job))
                .toList();
    }

    RowType type() {
        return get("outputType", RowType.class);
    }

    List<String> columns() {
        return type().getFieldNames();
    }

    /** The last step that the planner made of this node. */
    Transformation<?> transformation() {
        return get("transformation", Transformation.class);
    }

    /** The class name of the function in that step's operator. */
    String functionName() {
        Object operator = operator();
        String field = Fields.has(operator, "function") ? "function" : "userFunction";
        return Fields.has(operator, field) ? Fields.read(operator, field).getClass().getSimpleName() : "";
    }

    ContextResolvedTable table() {
        return get("tableSourceSpec.contextResolvedTable", ContextResolvedTable.class);
    }

    /** The options of each Millrace table that it looks up, also through its inputs. */
    Stream<Configuration> lookups() {
        var earlier = inputs().stream().flatMap(PlanNode::lookups);
        // A legacy source has none.
        Object spec = has(LOOKED_UP) ? get(LOOKED_UP + ".tableSourceSpec", Object.class) : null;
        if (spec == null) {
            return earlier;
        }
        var table = (ContextResolvedTable) Fields.read(spec, "contextResolvedTable");
        var own = Stream.of(table.getResolvedTable().getOptions())
                .filter(options -> "millrace".equals(options.get(FactoryUtil.CONNECTOR.key())));
        return Stream.concat(earlier, own.map(Configuration::fromMap));
    }

    /** The names of a scan's key columns, which it need not read. */
    Optional<List<String>> primaryKey() {
        return table().getResolvedSchema().getPrimaryKey().map(UniqueConstraint::getColumns);
    }

    String joinType() {
        return get(has("joinSpec") ? "joinSpec.joinType" : "joinType", Enum.class).name();
    }

    ScanTableSource source() {
        return get("tableSourceSpec.tableSource", ScanTableSource.class);
    }

    boolean reads(PlanNode other) {
        return equals(other) || inputs().stream().anyMatch(input -> input.reads(other));
    }

    /** Whether it emits its inputs' rows as they are. */
    boolean passesRows() {
        return kind().matches("Exchange|Union|(MiniBatch|Watermark)Assigner");
    }

    /** The inputs whose columns begin its rows. The other nodes with retractions store their rows. */
    List<PlanNode> forwardedInputs() {
        int count = EXTENDS_ROWS.matcher(kind()).matches() ? 1 : 0;
        return passesRows() ? inputs() : inputs().subList(0, count);
    }

    long jobTtlMs() {
        return job.get(IDLE_STATE_RETENTION).toMillis();
    }

    /** The TTL that Flink gives its stored rows of that input. Zero is none. */
    long ttlMs(int input) {
        if (WITH_JOB_TTL.matcher(kind()).matches()) {
            return jobTtlMs();
        }
        var states = has("stateMetadataList") ? list("stateMetadataList") : null;
        return Stream.ofNullable(states).flatMap(List::stream)
                .filter(state -> Fields.read(state, "stateIndex").equals(input))
                .mapToLong(state -> ((Duration) Fields.read(state, "stateTtl")).toMillis()).sum();
    }

    /** Whether its rows derive from an unbounded number of rows that are never retracted. */
    boolean readsEvents() {
        return isInsertOnly() ? !isConstant() : inputs().stream().anyMatch(PlanNode::readsEvents);
    }

    boolean isInsertOnly() {
        return switch (kind()) {
            case "TableSourceScan" -> source() instanceof SqlSource formatted ? formatted.hasOnlyInserts()
                    : source().getChangelogMode().containsOnly(RowKind.INSERT);
            case "LookupJoin" -> get("inputChangelogMode", ChangelogMode.class).containsOnly(RowKind.INSERT)
                    || inputs().get(0).forwardsInserts();
            case "TemporalJoin" -> inputs().get(0).isInsertOnly();
            case "Deduplicate" -> is("outputInsertOnly") || !is("keepLastRow") && !is("isRowtime");
            case "Rank", "SortLimit", "GroupAggregate", "GlobalGroupAggregate", "GroupTableAggregate",
                    "PythonGroupAggregate", "PythonGroupTableAggregate" -> false;
            case "Join" -> joinType().matches("INNER|SEMI")
                    && inputs().stream().allMatch(PlanNode::isInsertOnly);
            case "MultiJoin" -> isInnerMultiJoin() && inputs().stream().allMatch(PlanNode::isInsertOnly);
            case "OverAggregate" -> !functionName().startsWith("NonTime");
            case "ProcessTableFunction" ->
                    get("outputChangelogMode", ChangelogMode.class).containsOnly(RowKind.INSERT);
            case "GroupWindowAggregate" -> !(Boolean) Fields.read(operator(), "produceUpdates");
            case "WindowAggregate", "GlobalWindowAggregate" -> true;
            default -> inputs().stream().allMatch(PlanNode::isInsertOnly);
        };
    }

    boolean isInnerMultiJoin() {
        return list("joinTypes").stream().allMatch(type -> ((Enum<?>) type).name().equals("INNER"));
    }

    private Object operator() {
        return OutputFactory.of(transformation()).operator();
    }

    private boolean isConstant() {
        return kind().equals("Values")
                || !inputs().isEmpty() && inputs().stream().allMatch(PlanNode::isConstant);
    }

    private boolean forwardsInserts() {
        return switch (kind()) {
            case "TableSourceScan", "LookupJoin" -> isInsertOnly();
            default -> (passesRows() || kind().matches("Calc|Correlate|DropUpdateBefore"))
                    && inputs().stream().allMatch(PlanNode::forwardsInserts);
        };
    }

    /** The input columns that an expression, or a list of them, refers to. It may be null. */
    static IntStream references(Object expression) {
        return COLUMN.matcher(String.valueOf(expression)).results().filter(match -> match.group(1) != null)
                .mapToInt(match -> Integer.parseInt(match.group(1)));
    }
}
