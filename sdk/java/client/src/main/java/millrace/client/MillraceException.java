package millrace.client;

import io.grpc.Metadata;
import io.grpc.Status;
import io.grpc.StatusRuntimeException;
import java.util.Set;

/** A failed call. It has written nothing, unless {@link #isOutcomeUnknown}. */
public final class MillraceException extends RuntimeException {
    private static final long serialVersionUID = 1;
    private static final Set<Status.Code> TRANSIENT = Set.of(
            Status.Code.UNAVAILABLE, Status.Code.DEADLINE_EXCEEDED, Status.Code.CANCELLED,
            Status.Code.INTERNAL, Status.Code.UNKNOWN);

    private final String code;
    private final String detail;
    private final boolean retryable;
    private final boolean outcomeUnknown;

    private MillraceException(
            String code, String detail, boolean retryable, boolean outcomeUnknown, Throwable cause) {
        super(code + ": " + detail + (outcomeUnknown ? " (the outcome is unknown)" : ""), cause);
        this.code = code;
        this.detail = detail;
        this.retryable = retryable;
        this.outcomeUnknown = outcomeUnknown;
    }

    /** A name from the manual's error codes, or the client's own {@code transport} or {@code canceled}. */
    public String code() {
        return code;
    }

    /** Whether the cause may pass. Check {@link #isOutcomeUnknown} before repeating a write. */
    public boolean isRetryable() {
        return retryable;
    }

    /** Whether the write may have committed, or may still commit. */
    public boolean isOutcomeUnknown() {
        return outcomeUnknown;
    }

    boolean needsNewReads() {
        return code.equals("conflict") || code.equals("too_old");
    }

    MillraceException withOutcomeUnknown(boolean unknown) {
        return new MillraceException(code, detail, retryable, unknown, getCause());
    }

    static MillraceException permanent(String code, String detail) {
        return new MillraceException(code, detail, false, false, null);
    }

    static MillraceException retryable(String code, String detail) {
        return new MillraceException(code, detail, true, false, null);
    }

    static MillraceException interrupted() {
        Thread.currentThread().interrupt();
        return permanent("canceled", "the thread was interrupted");
    }

    static MillraceException from(StatusRuntimeException error) {
        var status = error.getStatus();
        String code = trailer(error, "millrace-code");
        if (code == null) {
            code = status.getCode() == Status.Code.DEADLINE_EXCEEDED ? "timed_out" : "transport";
            boolean retryable = TRANSIENT.contains(status.getCode());
            // gRPC says only "io exception" for a refused connection or certificate.
            String cause = status.getCause() == null ? "" : ": " + status.getCause().getMessage();
            return new MillraceException(code, error.getMessage() + cause, retryable, true, error);
        }
        boolean retryable = "true".equals(trailer(error, "millrace-retryable"));
        boolean unknown = !"false".equals(trailer(error, "millrace-outcome-unknown"));
        String detail = String.valueOf(status.getDescription()).replaceFirst("^\\w+: ", "");
        return new MillraceException(code, detail, retryable || unknown, unknown, null);
    }

    private static String trailer(StatusRuntimeException error, String name) {
        var key = Metadata.Key.of(name, Metadata.ASCII_STRING_MARSHALLER);
        return error.getTrailers() == null ? null : error.getTrailers().get(key);
    }
}
