package millrace.flink;

import java.util.HashSet;
import java.util.Set;
import millrace.v1.PullResponse;

/**
 * The tables whose history is still under another key than the planned one. A truncate ends that part, so no
 * row of it lasts. Flink would take its retractions, which other subtasks emit, for those of the later rows.
 */
final class EarlierKeys {
    // Null unless the table is read by its schema.
    private final TablePlan plan;
    private final Set<String> tables = new HashSet<>();

    EarlierKeys(TablePlan plan) {
        this.plan = plan;
    }

    /** Call it for each version, before {@link #has}. */
    void note(PullResponse response) {
        for (var change : response.getSchemasList()) {
            var planned = plan == null ? null : plan.streams().get(change.getStream());
            var schema = change.getSchema();
            if (planned != null && schema.getIsTyped() && schema.getSource().isEmpty()
                    && !schema.getKeyList().equals(planned.getSchema().getKeyList())) {
                tables.add(change.getStream());
            } else {
                tables.remove(change.getStream());
            }
        }
    }

    boolean has(String table) {
        return tables.contains(table);
    }
}
