package millrace.flink;

import org.apache.flink.types.RowKind;

/** A whole row that is added or retracted. A retraction repeats the row exactly, with its metadata. */
public record Change(RowKind kind, LogRecord row) {}
