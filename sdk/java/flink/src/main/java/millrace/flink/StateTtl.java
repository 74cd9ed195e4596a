package millrace.flink;

import java.lang.reflect.Field;
import java.lang.reflect.Modifier;
import java.util.Arrays;
import java.util.Set;
import org.apache.flink.api.common.state.StateTtlConfig;
import org.apache.flink.api.dag.Transformation;
import org.apache.flink.table.runtime.util.StateConfigUtil;

/** Changes the TTL of a planned operator's state. */
final class StateTtl {
    // The fields that lead from an operator to its TTL.
    private static final Set<String> HOLDERS =
            Set.of("userFunction", "function", "stateParameters", "config");

    private StateTtl() {}

    /** Returns false if the operator has no TTL for that input where one is expected. */
    static boolean set(Transformation<?> step, int input, long ttlMs) {
        return setIn(OutputFactory.of(step).operator(), input, ttlMs);
    }

    /** A temporal join uses timers in place of a TTL, and forgets the right rows of idle keys. */
    static void disableCleanup(PlanNode temporalJoin) {
        Object operator = OutputFactory.of(temporalJoin.transformation()).operator();
        Fields.write(operator, "stateCleaningEnabled", false);
    }

    private static boolean setIn(Object owner, int input, long ttlMs) {
        if (owner instanceof LookupFunctions.Keyed wrapper) {
            return setIn(wrapper.planned(), input, ttlMs);
        }
        var names = Fields.classes(owner).flatMap(type -> Arrays.stream(type.getDeclaredFields()))
                .filter(field -> (field.getModifiers() & (Modifier.STATIC | Modifier.TRANSIENT)) == 0)
                .map(Field::getName).toList();
        String side = input == 0 ? "leftStateRetentionTime" : "rightStateRetentionTime";
        boolean isFound = false;
        for (String name : names) {
            if (HOLDERS.contains(name)) {
                Object holder = Fields.read(owner, name);
                isFound |= holder != null && setIn(holder, input, ttlMs);
            } else if (name.matches("ttlConfig|(state|min)RetentionTime") || name.equals(side)) {
                Fields.write(owner, name, replaced(Fields.read(owner, name), input, ttlMs));
                isFound = true;
            } else if (name.equals("maxRetentionTime")) {
                // Timers remove such a state. Flink sets them later, so that few rows need a new one.
                Fields.write(owner, name, ttlMs + ttlMs / 2);
            }
        }
        return isFound;
    }

    private static Object replaced(Object ttl, int input, long ttlMs) {
        if (ttl instanceof long[] ofInputs) {
            ofInputs[input] = ttlMs;
            return ofInputs;
        }
        return ttl instanceof StateTtlConfig ? StateConfigUtil.createTtlConfig(ttlMs) : ttlMs;
    }
}
