package millrace

import (
	"context"
	"errors"
	"math/rand/v2"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/protobuf/proto"

	pb "millrace/millracev1"
)

const (
	pauseMin = 4 * time.Millisecond
	pauseMax = 500 * time.Millisecond
	// A node ends a call after about 30 s, so an attempt timeout above this no longer doubles.
	slowestCall = 35 * time.Second
)

type stub = pb.MillraceClient

type method[Q, R any] func(stub, context.Context, Q, ...grpc.CallOption) (*R, error)

// effect says when a request may be sent again.
type effect int

const (
	readOnly effect = iota
	idempotent
	// A second copy could delete something that was created after the first.
	atMostOnce
)

// call sends the same request to one node after another, until it gets a response or a final error.
func call[Q proto.Message, R any](
	ctx context.Context, c *Client, send method[Q, R], request Q, kind effect,
) (*R, error) {
	retry, unknown := c.newRetries(), false
	for {
		var trailers metadata.MD
		var reached peer.Peer
		index, node := c.node()
		attempt, cancel := context.WithTimeout(ctx, retry.attemptTimeout())
		response, err := send(node, attempt, request, grpc.Trailer(&trailers), grpc.Peer(&reached))
		cancel()
		if err == nil {
			return response, nil
		}
		failure := classify(err, trailers, request)
		// A later error says nothing about an earlier attempt. Without a peer, nothing was sent.
		unknown = unknown || kind != readOnly && failure.OutcomeUnknown && reached.Addr != nil
		failure.OutcomeUnknown = unknown
		if failure.needsNewReads() && hasReadVersion(request) {
			return nil, failure
		}
		c.failOver(ctx, index, failure)
		if !retry.pause(ctx, failure) || unknown && kind == atMostOnce {
			return nil, failure
		}
	}
}

func classify(err error, trailers metadata.MD, request proto.Message) *Error {
	failure := fromStatus(err, trailers)
	if failure.Code == "transport" {
		// gRPC reports a string that is not UTF-8 with the same status as a broken stream.
		if _, err := proto.Marshal(request); err != nil {
			return newError("malformed", "%v", err)
		}
	}
	if write, ok := request.(interface{ GetRequestId() string }); ok {
		failure.RequestID = write.GetRequestId()
	}
	return failure
}

func hasReadVersion(request proto.Message) bool {
	switch request := request.(type) {
	case *pb.ReadRequest:
		return request.Version != nil
	case *pb.CommitRequest:
		return true
	}
	return false
}

func (c *Client) node() (int64, stub) {
	index := c.current.Load()
	return index, pb.NewMillraceClient(c.nodes[index])
}

// failOver also moves on after the caller's deadline, which may be shorter than the attempt timeout.
func (c *Client) failOver(ctx context.Context, failed int64, failure *Error) {
	if failure.Retryable && !errors.Is(ctx.Err(), context.Canceled) {
		c.current.CompareAndSwap(failed, (failed+1)%int64(len(c.nodes)))
	}
}

// retries is the deadline and backoff of one call, transaction or step of a pull.
type retries struct {
	client           *Client
	deadline         time.Time
	attempt, backoff time.Duration
}

func (c *Client) newRetries() retries {
	return retries{c, time.Now().Add(c.options.Timeout), c.options.AttemptTimeout, pauseMin}
}

func (r *retries) attemptTimeout() time.Duration {
	return min(r.attempt, time.Until(r.deadline))
}

// pause waits for the next attempt. If there is none, it returns false and notes the reason in the failure.
func (r *retries) pause(ctx context.Context, failure *Error) bool {
	if !failure.Retryable {
		return false
	}
	select {
	case <-ctx.Done():
	case <-time.After(rand.N(r.backoff)):
	}
	if r.client.closed.Load() || errors.Is(ctx.Err(), context.Canceled) {
		failure.Code, failure.Retryable = "canceled", false
	}
	if ctx.Err() != nil {
		failure.cause = ctx.Err()
		return false
	}
	r.backoff = min(2*r.backoff, pauseMax)
	// The call may be slow on every node.
	if failure.Code == "timed_out" && r.attempt < slowestCall {
		r.attempt *= 2
	}
	return failure.Retryable && r.attemptTimeout() > 0
}

// watchSilence cancels a streaming call when the timer fires. Its last result ends the call, and returns the
// failure to report.
func watchSilence(ctx context.Context, wait time.Duration) (context.Context, *time.Timer, func(*Error) *Error) {
	ctx, cancel := context.WithCancelCause(ctx)
	silent := &Error{Code: "timed_out", Detail: "the node has stopped responding", Retryable: true}
	timer := time.AfterFunc(wait, func() { cancel(silent) })
	return ctx, timer, func(failure *Error) *Error {
		if failure != nil && failure.Code == "transport" && context.Cause(ctx) == silent {
			failure = silent
		}
		timer.Stop()
		cancel(nil)
		return failure
	}
}
