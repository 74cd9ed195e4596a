package millrace.flink;

import java.io.Serializable;
import java.lang.reflect.InvocationHandler;
import java.lang.reflect.InvocationTargetException;
import java.lang.reflect.Method;
import java.lang.reflect.Proxy;
import java.util.Arrays;
import java.util.HashSet;
import org.apache.flink.api.dag.Transformation;
import org.apache.flink.streaming.api.operators.AbstractStreamOperator;
import org.apache.flink.streaming.api.operators.Output;
import org.apache.flink.streaming.api.operators.SimpleOperatorFactory;
import org.apache.flink.streaming.api.operators.StreamOperatorFactory;
import org.apache.flink.streaming.api.operators.StreamOperatorParameters;
import org.apache.flink.streaming.runtime.streamrecord.StreamRecord;
import org.apache.flink.table.data.RowData;
import org.apache.flink.types.RowKind;
import org.apache.flink.util.OutputTag;

/**
 * Creates a planned operator, and intercepts its output for {@link Retractions} and {@link StoredMatches}.
 *
 * <p>The factory and the output are proxies, because their interfaces differ between Flink's releases.
 */
final class OutputFactory implements InvocationHandler, Serializable {
    private static final long serialVersionUID = 1;
    private static final String FIELD = "operatorFactory";

    /** If set, this side output has all rows, and the main output omits the old rows of updates. */
    OutputTag<RowData> tag;
    /** If set, the operator is a join whose retractions it corrects. */
    StoredMatches matches;
    /** Set if the operator is such a lookup. */
    KeyOrderedLookup keyOrdered;
    /** The names of the states that chained joins have added to the operator. */
    final HashSet<String> stateNames = new HashSet<>();
    private final StreamOperatorFactory<?> planned;
    private transient AbstractStreamOperator<?> created;

    private OutputFactory(StreamOperatorFactory<?> planned) {
        this.planned = planned;
    }

    /** Returns the step's own factory, which changes nothing until one of its fields is set. */
    static OutputFactory of(Transformation<?> step) {
        var factory = (StreamOperatorFactory<?>) Fields.read(step, FIELD);
        if (factory instanceof Proxy && Proxy.getInvocationHandler(factory) instanceof OutputFactory own) {
            return own;
        }
        return new OutputFactory(factory);
    }

    /** Makes the step use this factory. */
    void install(Transformation<?> step) {
        // They decide how Flink chains the operator, which affects the ids in savepoints.
        var interfaces = Fields.classes(planned).flatMap(type -> Arrays.stream(type.getInterfaces()))
                .distinct().toArray(Class<?>[]::new);
        var loader = planned.getClass().getClassLoader();
        Fields.write(step, FIELD, Proxy.newProxyInstance(loader, interfaces, this));
    }

    /** The planned operator, or its factory if it is created only when the job runs. */
    Object operator() {
        return planned instanceof SimpleOperatorFactory<?> simple ? simple.getOperator() : planned;
    }

    @Override
    @SuppressWarnings("unchecked")
    public Object invoke(Object self, Method method, Object[] arguments) throws Throwable {
        boolean isJoin = matches != null || keyOrdered != null;
        if (!method.getName().equals("createStreamOperator") || tag == null && !isJoin) {
            return call(planned, method, arguments);
        }
        var parameters = intercept((StreamOperatorParameters<RowData>) arguments[0]);
        Object operator = keyOrdered == null
                ? call(planned, method, parameters) : DrainingLookup.create(planned, parameters);
        if (isJoin) {
            created = (AbstractStreamOperator<?>) operator;
        }
        return operator;
    }

    /** The running operator of a join. */
    AbstractStreamOperator<?> created() {
        return created;
    }

    @SuppressWarnings("unchecked")
    private StreamOperatorParameters<RowData> intercept(StreamOperatorParameters<RowData> parameters) {
        if (matches != null) {
            matches.configure(parameters.getStreamConfig());
        }
        var output = (Output<StreamRecord<RowData>>) Proxy.newProxyInstance(Output.class.getClassLoader(),
                new Class<?>[] {Output.class},
                (self, method, arguments) -> forward(parameters, method, arguments));
        return new StreamOperatorParameters<>(parameters.getContainingTask(), parameters.getStreamConfig(),
                output, parameters::getProcessingTimeService, parameters.getOperatorEventDispatcher(),
                parameters.getMailboxExecutor());
    }

    private Object forward(StreamOperatorParameters<RowData> parameters, Method method, Object[] arguments)
            throws Throwable {
        var output = parameters.getOutput();
        if (!method.getName().equals("collect") || !(arguments[0] instanceof StreamRecord<?> record)) {
            return call(output, method, arguments);
        }
        if (matches == null) {
            emit(output, record.replace((RowData) record.getValue()));
            return null;
        }
        if (keyOrdered != null) {
            keyOrdered.setKey(created, (Joined) record.getValue());
        }
        for (var row : matches.correct(parameters.getContainingTask(), record.getValue())) {
            emit(output, record.replace(row));
        }
        return null;
    }

    private void emit(Output<StreamRecord<RowData>> output, StreamRecord<RowData> record) {
        if (tag == null) {
            output.collect(record);
            return;
        }
        if (record.getValue().getRowKind() != RowKind.UPDATE_BEFORE) {
            // A chained operator may replace the value of the record that it gets.
            output.collect(record.copy(record.getValue()));
        }
        output.collect(tag, record);
    }

    private static Object call(Object target, Method method, Object... arguments) throws Throwable {
        try {
            return method.invoke(target, arguments);
        } catch (InvocationTargetException error) {
            throw error.getCause();
        }
    }
}
