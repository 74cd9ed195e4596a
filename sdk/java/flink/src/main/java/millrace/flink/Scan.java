package millrace.flink;

import static millrace.flink.MillraceOptions.BOUNDED;

import java.io.Serializable;
import java.util.UUID;
import org.apache.flink.configuration.Configuration;

/**
 * What one source reads.
 *
 * @param id for the sinks after it, within one job graph
 * @param plan null unless the table is read by its schema
 */
record Scan(UUID id, Configuration options, TablePlan plan, Timestamps timestamps) implements Serializable {
    /** The source of the records' timestamps, and so of watermarks. */
    enum Timestamps {
        COMMIT_TIME,
        /** The table's WATERMARK clause. */
        ROW,
        /** A batch job sorts each key's records by timestamp. */
        OFFSET
    }

    Scan(Configuration options) {
        this(UUID.randomUUID(), options.clone(), null, Timestamps.COMMIT_TIME);
    }

    boolean isBounded() {
        return options.get(BOUNDED);
    }

    /** Whether it ends at the same version as the job's other such scans. */
    boolean sharesEnd() {
        return isBounded() && plan != null;
    }
}
