package millrace.flink;

import java.lang.reflect.Field;
import java.lang.reflect.Modifier;
import java.time.Duration;
import java.util.Arrays;
import java.util.Set;
import org.apache.flink.api.common.state.StateTtlConfig;
import org.apache.flink.api.dag.Transformation;
import org.apache.flink.table.runtime.util.StateConfigUtil;

/**
 * Keeps a planned operator's state from expiring. It lengthens the TTL, because a state with a TTL has
 * another format, and savepoints must restore.
 */
final class StateTtl {
    private static final long LONGEST_MS = Duration.ofDays(365_000).toMillis();
    // The fields that lead from an operator to its TTL.
    private static final Set<String> HOLDERS =
            Set.of("userFunction", "function", "stateParameters", "config");

    private StateTtl() {}

    /** Returns false if the operator has no TTL for that input where one is expected. */
    static boolean lengthen(Transformation<?> step, int input) {
        return lengthenIn(OutputFactory.of(step).operator(), input);
    }

    /** A temporal join uses timers in place of a TTL, and forgets the right rows of idle keys. */
    static void disableCleanup(PlanNode temporalJoin) {
        Object operator = OutputFactory.of(temporalJoin.transformation()).operator();
        Fields.write(operator, "stateCleaningEnabled", false);
    }

    private static boolean lengthenIn(Object owner, int input) {
        var names = Fields.classes(owner).flatMap(type -> Arrays.stream(type.getDeclaredFields()))
                .filter(field -> (field.getModifiers() & (Modifier.STATIC | Modifier.TRANSIENT)) == 0)
                .map(Field::getName).toList();
        String side = input == 0 ? "leftStateRetentionTime" : "rightStateRetentionTime";
        boolean isFound = false;
        for (String name : names) {
            if (HOLDERS.contains(name)) {
                Object holder = Fields.read(owner, name);
                isFound |= holder != null && lengthenIn(holder, input);
            } else if (name.matches("ttlConfig|(state|min)RetentionTime") || name.equals(side)) {
                Fields.write(owner, name, longest(Fields.read(owner, name), input));
                isFound = true;
            }
        }
        return isFound;
    }

    private static Object longest(Object ttl, int input) {
        if (ttl instanceof long[] ofInputs) {
            ofInputs[input] = LONGEST_MS;
            return ofInputs;
        }
        return ttl instanceof StateTtlConfig ? StateConfigUtil.createTtlConfig(LONGEST_MS) : LONGEST_MS;
    }
}
