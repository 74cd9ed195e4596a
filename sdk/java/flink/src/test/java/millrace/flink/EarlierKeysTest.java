package millrace.flink;

import static org.junit.jupiter.api.Assertions.assertEquals;

import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import millrace.v1.DescribeStreamResponse;
import millrace.v1.PullResponse;
import millrace.v1.Schema;
import millrace.v1.StreamSchema;
import org.junit.jupiter.api.Test;

class EarlierKeysTest {
    @Test
    void aTableIsSkippedUntilItHasThePlannedKey() {
        var planned = DescribeStreamResponse.newBuilder().setSchema(keyedBy("id")).build();
        var earlier = new EarlierKeys(new TablePlan(0, Map.of("t", planned), List.of("id")));
        var captured = keyedBy("code").toBuilder().setSource("shop").build();
        var skipped = new ArrayList<Boolean>();
        for (var schemas : List.<List<Schema>>of(
                List.of(keyedBy("_rowid")), List.of(), List.of(keyedBy("id")), List.of(captured))) {
            var response = PullResponse.newBuilder();
            for (var schema : schemas) {
                response.addSchemas(StreamSchema.newBuilder().setStream("t").setSchema(schema));
            }
            earlier.note(response.build());
            skipped.add(earlier.has("t"));
        }
        assertEquals(List.of(true, true, false, false), skipped);
    }

    private static Schema keyedBy(String column) {
        return Schema.newBuilder().setIsTyped(true).addKey(column).build();
    }
}
