package millrace.flink;

import org.apache.flink.api.common.state.State;
import org.apache.flink.api.java.functions.KeySelector;
import org.apache.flink.runtime.state.VoidNamespace;
import org.apache.flink.streaming.api.functions.async.AsyncFunction;
import org.apache.flink.streaming.api.operators.StreamOperatorParameters;
import org.apache.flink.table.data.RowData;
import org.apache.flink.table.runtime.operators.TableKeyedAsyncWaitOperator;

/** The operator of a {@link KeyOrderedLookup}. Flink 1.20 lacks its superclass, and must not load it. */
final class DrainingLookup extends TableKeyedAsyncWaitOperator<RowData, RowData, RowData> {
    private static final long serialVersionUID = 1;

    @SuppressWarnings("unchecked")
    private DrainingLookup(Object factory, StreamOperatorParameters<RowData> parameters) {
        super((AsyncFunction<RowData, RowData>) Fields.read(factory, "asyncFunction"),
                (KeySelector<RowData, RowData>) Fields.read(factory, "keySelector"),
                (Long) Fields.read(factory, "timeout"), (Integer) Fields.read(factory, "capacity"),
                parameters.getProcessingTimeService(), parameters.getMailboxExecutor());
    }

    /** Replaces the operator that the planned factory would create. */
    static Object create(Object factory, StreamOperatorParameters<RowData> parameters) {
        var lookup = new DrainingLookup(factory, parameters);
        lookup.setup(parameters.getContainingTask(), parameters.getStreamConfig(), parameters.getOutput());
        return lookup;
    }

    /** Flink looks up the pending rows of an earlier release's savepoint, but never removes them from it. */
    @Override
    public void open() throws Exception {
        super.open();
        var pending = (State) Fields.read(this, "recoveredStreamElements");
        String name = (String) Fields.read(this, "STATE_NAME");
        try (var keys = getKeyedStateBackend().getKeys(name, VoidNamespace.INSTANCE)) {
            for (Object key : keys.toList()) {
                setCurrentKey(key);
                pending.clear();
            }
        }
    }

    @Override
    public void prepareSnapshotPreBarrier(long checkpoint) throws Exception {
        waitInFlightInputsFinished();
    }
}
