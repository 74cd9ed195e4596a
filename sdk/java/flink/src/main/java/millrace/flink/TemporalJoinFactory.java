package millrace.flink;

import java.lang.reflect.InvocationTargetException;
import java.lang.reflect.Method;
import java.lang.reflect.Proxy;
import java.util.Arrays;
import org.apache.flink.streaming.api.operators.SimpleOperatorFactory;
import org.apache.flink.streaming.api.operators.StreamOperator;
import org.apache.flink.streaming.api.operators.StreamOperatorParameters;
import org.apache.flink.streaming.runtime.streamrecord.StreamRecord;
import org.apache.flink.table.data.RowData;
import org.apache.flink.types.RowKind;

/**
 * Creates a temporal join that ignores the old rows of its versioned table. It gets them if it shares that
 * input with a join that needs {@link Retractions}, and would take each as the deletion of an old version.
 */
final class TemporalJoinFactory<O> extends SimpleOperatorFactory<O> {
    private static final long serialVersionUID = 1;

    TemporalJoinFactory(SimpleOperatorFactory<O> planned) {
        super(planned.getOperator());
        setChainingStrategy(planned.getChainingStrategy());
    }

    /** It is a proxy because an operator's interfaces differ between Flink's releases. */
    @Override
    @SuppressWarnings("unchecked")
    public <T extends StreamOperator<O>> T createStreamOperator(StreamOperatorParameters<O> parameters) {
        T join = super.createStreamOperator(parameters);
        var interfaces = Retractions.classes(join).flatMap(type -> Arrays.stream(type.getInterfaces()))
                .distinct().toArray(Class<?>[]::new);
        return (T) Proxy.newProxyInstance(join.getClass().getClassLoader(), interfaces,
                (self, method, arguments) -> forward(join, method, arguments));
    }

    private static Object forward(Object join, Method method, Object[] arguments) throws Throwable {
        if (method.getName().equals("processElement2") && arguments[0] instanceof StreamRecord<?> record
                && record.getValue() instanceof RowData row && row.getRowKind() == RowKind.UPDATE_BEFORE) {
            return null;
        }
        try {
            return method.invoke(join, arguments);
        } catch (InvocationTargetException error) {
            throw error.getCause();
        }
    }
}
