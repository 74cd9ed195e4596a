package millrace

import (
	"context"
	"iter"
	"time"

	"google.golang.org/protobuf/proto"

	pb "millrace/millracev1"
)

// A node that reads tables sends a response at least this often.
const heartbeatInterval = time.Second

// ReadTables yields the rows of tables at one version, and then their changes in whole transactions.
// If a node fails right after a commit, it continues on another. Any other error ends the sequence:
// discard the events since the last commit, and call it again with that commit's position as Resume.
func (c *Client) ReadTables(
	ctx context.Context, request *pb.ReadTablesRequest,
) iter.Seq2[*pb.ReadTablesResponse, error] {
	return func(yield func(*pb.ReadTablesResponse, error) bool) {
		r := tableReader{client: c, request: proto.CloneOf(request), retry: c.newRetries(), yield: yield}
		for {
			index, node := c.node()
			failure := r.attempt(ctx, node)
			if failure == nil {
				return
			}
			failure.OutcomeUnknown = false
			c.failOver(ctx, index, failure)
			if r.hasUncommitted || !r.retry.pause(ctx, failure) {
				yield(nil, failure)
				return
			}
		}
	}
}

type tableReader struct {
	client *Client
	// It has the position of the last commit that was yielded.
	request *pb.ReadTablesRequest
	// Whether events were yielded after that commit. Another call may give different ones.
	hasUncommitted bool
	retry          retries
	yield          func(*pb.ReadTablesResponse, error) bool
}

// attempt returns nil after the last commit, and when the caller leaves its loop.
func (r *tableReader) attempt(ctx context.Context, node stub) (failure *Error) {
	ctx, timer, end := watchSilence(ctx, r.retry.attemptTimeout()+heartbeatInterval)
	defer func() { failure = end(failure) }()
	stream, err := node.ReadTables(ctx, r.request)
	if err != nil {
		return classify(err, nil, r.request)
	}
	for {
		event, err := stream.Recv()
		if err != nil {
			return fromStatus(err, stream.Trailer())
		}
		// The caller may take any time.
		timer.Stop()
		if proto.Size(event) > 0 {
			commit := event.Commit
			if r.hasUncommitted = commit == nil; commit != nil {
				r.request.Resume, r.request.After, r.request.At = proto.String(commit.Position), nil, nil
			}
			if isLast := commit.GetDone(); !r.yield(event, nil) || isLast {
				return nil
			}
		}
		r.retry = r.client.newRetries()
		r.retry.deadline = r.retry.deadline.Add(heartbeatInterval)
		timer.Reset(r.retry.attempt + heartbeatInterval)
	}
}
