package millrace.flink;

import java.util.List;
import java.util.concurrent.Callable;
import org.apache.flink.table.data.RowData;

/** A join's rows for one left row. A synchronous lookup finds them on demand. */
record Joined(RowData left, Callable<List<RowData>> rows) {}
