package millrace.flink;

import org.apache.flink.api.dag.Transformation;
import org.apache.flink.streaming.api.transformations.OneInputTransformation;
import org.apache.flink.table.data.RowData;
import org.apache.flink.table.data.binary.BinaryRowData;
import org.apache.flink.table.runtime.typeutils.InternalTypeInfo;
import org.apache.flink.table.runtime.typeutils.RowDataSerializer;
import org.apache.flink.table.types.logical.RowType;

/**
 * The serializer for the keys of an aggregate in Python. Flink's own converts them all into one reused row,
 * which a state on the heap keeps. Each checkpoint would then store all groups under the latest key.
 */
final class PythonKeys extends RowDataSerializer {
    private static final long serialVersionUID = 1;

    private final RowType type;

    private PythonKeys(RowType type) {
        super(type);
        this.type = type;
    }

    static void install(Transformation<?> aggregate) {
        var step = (OneInputTransformation<?, ?>) aggregate;
        var type = ((InternalTypeInfo<?>) step.getStateKeyType()).toRowType();
        // A copy, because all aggregates without a key share theirs.
        var keys = InternalTypeInfo.of(type);
        Fields.write(keys, "typeSerializer", new PythonKeys(type));
        step.setStateKeyType(keys);
    }

    @Override
    public BinaryRowData toBinaryRow(RowData row) {
        return super.toBinaryRow(row).copy();
    }

    @Override
    public PythonKeys duplicate() {
        return new PythonKeys(type);
    }
}
