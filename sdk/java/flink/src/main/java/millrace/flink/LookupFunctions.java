package millrace.flink;

import java.io.Serializable;
import java.lang.reflect.Proxy;
import java.util.ArrayList;
import java.util.Collection;
import java.util.List;
import org.apache.flink.api.common.functions.OpenContext;
import org.apache.flink.api.common.functions.RichFunction;
import org.apache.flink.api.common.functions.RuntimeContext;
import org.apache.flink.api.common.functions.util.ListCollector;
import org.apache.flink.streaming.api.functions.KeyedProcessFunction;
import org.apache.flink.streaming.api.functions.ProcessFunction;
import org.apache.flink.streaming.api.functions.async.ResultFuture;
import org.apache.flink.streaming.api.functions.async.RichAsyncFunction;
import org.apache.flink.table.data.RowData;
import org.apache.flink.table.runtime.typeutils.RowDataSerializer;
import org.apache.flink.util.Collector;
import org.apache.flink.util.function.ThrowingConsumer;

/** Makes each kind of planned lookup emit one {@link Joined} for each left row. */
final class LookupFunctions implements Serializable {
    private static final long serialVersionUID = 1;

    private final RichFunction planned;
    private final RowDataSerializer serializer;
    private final OutputFactory join;

    private LookupFunctions(RichFunction planned, RowDataSerializer serializer, OutputFactory join) {
        this.planned = planned;
        this.serializer = serializer;
        this.join = join;
    }

    static void install(OutputFactory join, RowDataSerializer serializer) {
        Object operator = join.operator();
        String field = Fields.has(operator, "asyncFunction") ? "asyncFunction" : "userFunction";
        var lookup = new LookupFunctions((RichFunction) Fields.read(operator, field), serializer, join);
        if (lookup.planned instanceof ProcessFunction) {
            Fields.write(operator, field, lookup.new Plain());
        } else if (lookup.planned instanceof KeyedProcessFunction) {
            Fields.write(operator, field, lookup.new Keyed());
        } else {
            Fields.write(operator, field, lookup.new Async());
        }
    }

    private void openPlanned(RuntimeContext runtime, OpenContext context) throws Exception {
        planned.setRuntimeContext(runtime);
        planned.open(context);
        join.matches.openIfKeyless(join.created());
    }

    private List<RowData> collect(ThrowingConsumer<Collector<RowData>, Exception> lookUp) throws Exception {
        var rows = new ArrayList<RowData>();
        lookUp.accept(new ListCollector<>(rows) {
            @Override
            public void collect(RowData row) {
                // Flink reuses the row.
                super.collect(serializer.toBinaryRow(row).copy());
            }
        });
        return rows;
    }

    private final class Plain extends ProcessFunction<RowData, Joined> {
        private static final long serialVersionUID = 1;

        @Override
        public void open(OpenContext context) throws Exception {
            openPlanned(getRuntimeContext(), context);
        }

        @Override
        @SuppressWarnings({"unchecked", "rawtypes"})
        public void processElement(RowData left, Context context, Collector<Joined> out) {
            var function = (ProcessFunction) planned;
            out.collect(new Joined(left, () -> collect(to -> function.processElement(left, context, to))));
        }

        @Override
        public void close() throws Exception {
            planned.close();
        }
    }

    /** Flink 1.20's lookup with TRY_RESOLVE, which stores one match for all rows with the same lookup key. */
    final class Keyed extends KeyedProcessFunction<RowData, RowData, Joined> {
        private static final long serialVersionUID = 1;

        RichFunction planned() {
            return planned;
        }

        @Override
        public void open(OpenContext context) throws Exception {
            openPlanned(getRuntimeContext(), context);
        }

        @Override
        @SuppressWarnings({"unchecked", "rawtypes"})
        public void processElement(RowData left, Context context, Collector<Joined> out) throws Exception {
            // Not on demand, because a retraction removes Flink's stored match.
            var rows = collect(to -> ((KeyedProcessFunction) planned).processElement(left, context, to));
            out.collect(new Joined(left, () -> rows));
        }

        @Override
        public void close() throws Exception {
            planned.close();
        }
    }

    /** Flink emits the results of one key's changes in their order, on the task's thread. */
    @SuppressWarnings("unchecked")
    private final class Async extends RichAsyncFunction<RowData, Joined> {
        private static final long serialVersionUID = 1;

        @Override
        public void open(OpenContext context) throws Exception {
            openPlanned(getRuntimeContext(), context);
        }

        @Override
        public void asyncInvoke(RowData left, ResultFuture<Joined> result) throws Exception {
            ((RichAsyncFunction<RowData, RowData>) planned).asyncInvoke(left, completing(result, left));
        }

        @Override
        public void timeout(RowData left, ResultFuture<Joined> result) throws Exception {
            ((RichAsyncFunction<RowData, RowData>) planned).timeout(left, completing(result, left));
        }

        @Override
        public void close() throws Exception {
            planned.close();
        }

        /** A proxy, because the interface differs between Flink's releases. */
        private static ResultFuture<RowData> completing(ResultFuture<Joined> result, RowData left) {
            return (ResultFuture<RowData>) Proxy.newProxyInstance(ResultFuture.class.getClassLoader(),
                    new Class<?>[] {ResultFuture.class}, (self, method, arguments) -> {
                        if (arguments == null || !(arguments[0] instanceof Collection<?> found)) {
                            return method.invoke(result, arguments);
                        }
                        var rows = List.copyOf((Collection<RowData>) found);
                        result.complete(List.of(new Joined(left, () -> rows)));
                        return null;
                    });
        }
    }
}
