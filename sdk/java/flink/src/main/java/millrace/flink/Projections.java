package millrace.flink;

import java.util.ArrayList;
import java.util.List;

/** Reads select lists in operators' descriptions, because Flink hides the planner's classes. */
final class Projections {
    private Projections() {}

    /** The items before the closing bracket. Flink escapes nothing, so the caller must check their number. */
    static List<String> split(String list) {
        var items = new ArrayList<String>();
        int start = 0;
        int depth = 0;
        boolean isQuoted = false;
        for (int index = 0; index < list.length() && depth >= 0; index++) {
            char next = list.charAt(index);
            isQuoted ^= next == '\'';
            if (isQuoted) {
                continue;
            }
            depth += next == '(' || next == '[' ? 1 : next == ')' || next == ']' ? -1 : 0;
            if (depth < 0 || depth == 0 && list.startsWith(", ", index)) {
                items.add(list.substring(start, index));
                start = index + 2;
            }
        }
        return items;
    }

    /** Without its alias and its outer cast, which a union's new branch may add to allow NULL. */
    static String expression(String item, String column) {
        String alias = " AS " + column;
        String bare = item.endsWith(alias) ? item.substring(0, item.lastIndexOf(alias)) : item;
        return bare.replaceFirst("(?s)^CAST\\((.*) AS .*\\)$", "$1");
    }
}
