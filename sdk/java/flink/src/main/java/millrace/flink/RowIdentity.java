package millrace.flink;

import java.util.List;
import java.util.function.Predicate;
import java.util.stream.IntStream;
import org.apache.flink.table.catalog.Column;

/** Finds the columns of a plan's node by which a retraction can be matched with its row. */
final class RowIdentity {
    private static final int WINDOW_COLUMNS = 3;

    private RowIdentity() {}

    /** The columns in which a retraction always equals its row. */
    static IntStream repeatedColumns(PlanNode node) {
        var changing = changingColumns(node).boxed().toList();
        return IntStream.range(0, node.columns().size()).filter(index -> !changing.contains(index));
    }

    /** Whether these columns include the primary key of each table that the rows come from. */
    static boolean hasKey(PlanNode node, List<Integer> columns) {
        return switch (node.kind()) {
            case "TableSourceScan" -> node.primaryKey()
                    .filter(key -> key.stream().map(node.columns()::indexOf).allMatch(columns::contains))
                    .isPresent();
            case "Calc" -> hasKey(node.inputs().get(0), columns.stream()
                    .filter(index -> index < node.columns().size()).map(node.list("projection")::get)
                    .filter(expression -> expression.toString().matches("\\$\\d+"))
                    .flatMapToInt(PlanNode::references).boxed().toList());
            case "ChangelogNormalize" -> hasKey(node.inputs().get(0), columns);
            default -> allForwarded(node, input -> hasKey(input, columns));
        };
    }

    /**
     * The columns that depend only on the primary key of a typed table. Partitioning by them keeps the order
     * that its scan gives. Other scans also keep different rows in order.
     */
    static IntStream stableColumns(PlanNode node) {
        return IntStream.range(0, node.columns().size()).filter(column -> isStable(node, column));
    }

    private static boolean isStable(PlanNode node, int column) {
        if (column >= node.columns().size()) {
            return false;
        }
        return switch (node.kind()) {
            case "TableSourceScan" -> node.source() instanceof TypedSource && !node.isInsertOnly()
                    && node.primaryKey().orElse(List.of()).contains(node.columns().get(column));
            case "Calc" -> {
                Object expression = node.list("projection").get(column);
                yield isDeterministic(expression)
                        && PlanNode.references(expression).allMatch(of -> isStable(node.inputs().get(0), of));
            }
            default -> allForwarded(node, input -> isStable(input, column));
        };
    }

    private static boolean allForwarded(PlanNode node, Predicate<PlanNode> test) {
        var inputs = node.forwardedInputs();
        return !inputs.isEmpty() && inputs.stream().allMatch(test);
    }

    private static IntStream changingColumns(PlanNode node) {
        var inputs = node.inputs();
        int count = node.columns().size();
        return switch (node.kind()) {
            case "TableSourceScan" -> node.table().getResolvedSchema().getColumns().stream()
                    .filter(column -> describesChange(node, column))
                    .mapToInt(column -> node.columns().indexOf(column.getName())).filter(index -> index >= 0);
            case "Calc", "AsyncCalc", "PythonCalc" -> {
                var changing = changingColumns(inputs.get(0)).boxed().toList();
                var projection = node.list("projection");
                yield IntStream.range(0, count).filter(index -> !isDeterministic(projection.get(index))
                        || PlanNode.references(projection.get(index)).anyMatch(changing::contains));
            }
            case "Join" -> IntStream.concat(changingColumns(inputs.get(0)),
                    changingColumns(inputs.get(1)).map(index -> index + inputs.get(0).columns().size()));
            case "WindowTableFunction" -> changingColumns(inputs.get(0)).flatMap(index -> IntStream.concat(
                    IntStream.of(index), IntStream.range(count - WINDOW_COLUMNS, count)));
            default -> node.forwardedInputs().stream().flatMapToInt(RowIdentity::changingColumns);
        };
    }

    /** Where a format or another connector has the old rows, they get the metadata of the update. */
    private static boolean describesChange(PlanNode scan, Column column) {
        if (!(column instanceof Column.MetadataColumn metadata)) {
            return false;
        }
        if (scan.source() instanceof TypedSource) {
            return metadata.getMetadataKey().orElse(column.getName()).equals("change_time");
        }
        return !(scan.source() instanceof SqlSource formatted) || formatted.formatHasChanges();
    }

    private static boolean isDeterministic(Object expression) {
        var loader = expression.getClass().getClassLoader();
        try {
            return (Boolean) loader.loadClass("org.apache.calcite.rex.RexUtil")
                    .getMethod("isDeterministic", loader.loadClass("org.apache.calcite.rex.RexNode"))
                    .invoke(null, expression);
        } catch (ReflectiveOperationException error) {
            throw Fields.unsupported(error);
        }
    }
}
