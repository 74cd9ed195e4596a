package millrace.flink;

import java.io.Serializable;
import org.apache.flink.api.common.state.State;
import org.apache.flink.api.dag.Transformation;
import org.apache.flink.api.java.functions.KeySelector;
import org.apache.flink.streaming.api.operators.AbstractStreamOperator;
import org.apache.flink.table.data.RowData;

/**
 * Corrects Flink 2's asynchronous lookup that keeps each key's rows in order. Its checkpoints repeat and
 * reorder the pending rows, so a {@link DrainingLookup} finishes those first.
 */
record KeyOrderedLookup(KeySelector<RowData, ?> key) implements Serializable {
    /** Does nothing for any other join. */
    @SuppressWarnings("unchecked")
    static void install(Transformation<?> join) {
        var factory = OutputFactory.of(join);
        Object planned = factory.operator();
        if (Fields.has(planned, "asyncFunction") && Fields.has(planned, "keySelector")) {
            var key = (KeySelector<RowData, ?>) Fields.read(planned, "keySelector");
            factory.keyOrdered = new KeyOrderedLookup(key);
            factory.install(join);
        }
    }

    /** Also sets the key for the {@link StoredMatches}. A joined row begins with the left row's columns. */
    void noteOutput(AbstractStreamOperator<?> lookup, Object output) throws Exception {
        lookup.setCurrentKey(key.getKey(output instanceof Joined joined ? joined.left() : (RowData) output));
        // Flink never removes the pending rows that an earlier release's savepoint has.
        ((State) Fields.read(lookup, "recoveredStreamElements")).clear();
    }
}
