package millrace

import (
	"errors"
	"fmt"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
)

// Error is a failed call. It has written nothing, unless OutcomeUnknown is set.
type Error struct {
	// Code is a name from the manual's error codes, or the client's own "transport" or "canceled".
	Code   string
	Detail string
	// Retryable says that the cause may pass. Check OutcomeUnknown before repeating a write.
	Retryable bool
	// OutcomeUnknown says that the write may have committed, or may still commit.
	OutcomeUnknown bool
	// RequestID is the write's id. The same Transact or Append with this id returns the outcome.
	RequestID string
	cause     error
}

// Code returns the code of the [*Error] in err's chain, or "" if there is none.
func Code(err error) string {
	if failure, found := errors.AsType[*Error](err); found {
		return failure.Code
	}
	return ""
}

func (e *Error) Error() string {
	text := "millrace: " + e.Code + ": " + e.Detail
	if e.OutcomeUnknown {
		text += " (the outcome is unknown)"
	}
	return text
}

// Unwrap returns the context's error if that ended the call, and otherwise any gRPC status.
func (e *Error) Unwrap() error { return e.cause }

func (e *Error) needsNewReads() bool {
	return !e.OutcomeUnknown && (e.Code == "conflict" || e.Code == "too_old")
}

func newError(code, format string, values ...any) *Error {
	return &Error{Code: code, Detail: fmt.Sprintf(format, values...)}
}

func fromStatus(err error, trailers metadata.MD) *Error {
	trailer := func(name string) string { return strings.Join(trailers.Get(name), ",") }
	failure := &Error{
		Code:           trailer("millrace-code"),
		Detail:         strings.TrimPrefix(status.Convert(err).Message(), trailer("millrace-code")+": "),
		Retryable:      trailer("millrace-retryable") == "true" || trailer("millrace-outcome-unknown") == "true",
		OutcomeUnknown: trailer("millrace-outcome-unknown") != "false",
		cause:          err,
	}
	if failure.Code == "" {
		failure.Code = "transport"
		switch status.Code(err) {
		case codes.DeadlineExceeded:
			failure.Code, failure.Retryable = "timed_out", true
		case codes.Unavailable, codes.Canceled, codes.Internal, codes.Unknown:
			failure.Retryable = true
		}
	}
	return failure
}
