package millrace.flink;

import java.io.Serializable;
import java.lang.reflect.InvocationHandler;
import java.lang.reflect.InvocationTargetException;
import java.lang.reflect.Method;
import java.lang.reflect.Proxy;
import java.util.Arrays;
import org.apache.flink.streaming.api.operators.Output;
import org.apache.flink.streaming.api.operators.StreamOperatorFactory;
import org.apache.flink.streaming.api.operators.StreamOperatorParameters;
import org.apache.flink.streaming.runtime.streamrecord.StreamRecord;
import org.apache.flink.table.data.RowData;
import org.apache.flink.types.RowKind;
import org.apache.flink.util.OutputTag;

/**
 * Creates a planned operator with two outputs. The side output has all rows. The main output omits the old
 * rows that {@link Retractions} added.
 *
 * <p>The factory and the output are proxies, because their interfaces differ between Flink's releases.
 */
record RetractingFactory(StreamOperatorFactory<?> planned, OutputTag<RowData> tag)
        implements InvocationHandler, Serializable {
    static Object wrap(StreamOperatorFactory<?> planned, OutputTag<RowData> tag) {
        if (isWrapped(planned)) {
            return planned;
        }
        // They decide how Flink chains the operator, which affects the ids in savepoints.
        var interfaces = Retractions.classes(planned).flatMap(type -> Arrays.stream(type.getInterfaces()))
                .distinct().toArray(Class<?>[]::new);
        return Proxy.newProxyInstance(planned.getClass().getClassLoader(), interfaces,
                new RetractingFactory(planned, tag));
    }

    static boolean isWrapped(StreamOperatorFactory<?> factory) {
        return factory instanceof Proxy && Proxy.getInvocationHandler(factory) instanceof RetractingFactory;
    }

    @Override
    @SuppressWarnings("unchecked")
    public Object invoke(Object self, Method method, Object[] arguments) throws Throwable {
        if (method.getName().equals("createStreamOperator")) {
            return call(planned, method, withSideOutput((StreamOperatorParameters<RowData>) arguments[0]));
        }
        return call(planned, method, arguments);
    }

    @SuppressWarnings("unchecked")
    private StreamOperatorParameters<RowData> withSideOutput(StreamOperatorParameters<RowData> parameters) {
        var output = (Output<StreamRecord<RowData>>) Proxy.newProxyInstance(Output.class.getClassLoader(),
                new Class<?>[] {Output.class},
                (self, method, arguments) -> emit(parameters.getOutput(), method, arguments));
        return new StreamOperatorParameters<>(parameters.getContainingTask(), parameters.getStreamConfig(),
                output, parameters::getProcessingTimeService, parameters.getOperatorEventDispatcher(),
                parameters.getMailboxExecutor());
    }

    private Object emit(Output<StreamRecord<RowData>> output, Method method, Object[] arguments)
            throws Throwable {
        if (method.getName().equals("collect") && arguments[0] instanceof StreamRecord<?> record) {
            var row = (RowData) record.getValue();
            var typed = record.replace(row);
            if (row.getRowKind() != RowKind.UPDATE_BEFORE) {
                // A chained operator may replace the value of the record that it gets.
                output.collect(typed.copy(row));
            }
            output.collect(tag, typed);
            return null;
        }
        return call(output, method, arguments);
    }

    private static Object call(Object target, Method method, Object... arguments) throws Throwable {
        try {
            return method.invoke(target, arguments);
        } catch (InvocationTargetException error) {
            throw error.getCause();
        }
    }
}
