package millrace.flink;

import java.io.Serializable;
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

    /** Flink leaves another key current when a lookup completes, and the {@link StoredMatches} are keyed. */
    void setKey(AbstractStreamOperator<?> lookup, Joined output) throws Exception {
        lookup.setCurrentKey(key.getKey(output.left()));
    }
}
