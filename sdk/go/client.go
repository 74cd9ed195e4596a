// Package millrace is a client for the gRPC API of `millrace serve --api`.
//
// It adds failover, request ids, a transaction retry loop and a resuming pull to the generated package
// millracev1. All of its own errors have the type [*Error].
package millrace

import (
	"cmp"
	"context"
	"crypto/rand"
	"sync/atomic"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	pb "millrace/millracev1"
)

// Client sends calls to one node until it fails, and then to the next. Goroutines can share it.
type Client struct {
	options Options
	nodes   []*grpc.ClientConn
	current atomic.Int64
	closed  atomic.Bool
}

// NewClient checks the options. The first call connects.
func NewClient(options Options) (*Client, error) {
	if err := options.check(); err != nil {
		return nil, err
	}
	transport, err := options.transport()
	if err != nil {
		return nil, err
	}
	c := &Client{options: options.withDefaults()}
	for _, address := range options.Addresses {
		node, err := grpc.NewClient(address, c.options.dialOptions(transport)...)
		if err != nil {
			c.Close()
			return nil, newError("bad_config", "%v", err)
		}
		c.nodes = append(c.nodes, node)
	}
	return c, nil
}

// Close ends all calls and pulls with the code "canceled".
func (c *Client) Close() {
	c.closed.Store(true)
	for _, node := range c.nodes {
		// It fails only if the connection is already closed.
		_ = node.Close()
	}
}

// Transact checks conditions, reads and writes in one round trip. A request without an id gets one.
// A condition that does not hold is not an error: check the response's Committed.
func (c *Client) Transact(ctx context.Context, request *pb.TransactRequest) (*pb.WriteResponse, error) {
	request = proto.CloneOf(request)
	request.RequestId = cmp.Or(request.RequestId, rand.Text())
	return call(ctx, c, stub.Transact, request, idempotent)
}

// Append appends events to several streams, atomically. A request without an id gets one.
func (c *Client) Append(ctx context.Context, request *pb.AppendRequest) (*pb.WriteResponse, error) {
	request = &pb.AppendRequest{RequestId: cmp.Or(request.RequestId, rand.Text()), Appends: request.Appends}
	return call(ctx, c, stub.Append, request, idempotent)
}

// Add adds to a row's decimal value once, and returns the sum. A missing row counts as 0.
func (c *Client) Add(ctx context.Context, table string, key []byte, amount int64) (int64, error) {
	write := &pb.Write{Table: table, Key: present(key), Add: &amount}
	response, err := c.Transact(ctx, &pb.TransactRequest{Writes: []*pb.Write{write}})
	if err != nil {
		return 0, err
	}
	return response.Sums[0], nil
}

// Read reads at one version. It returns one page of each scan; [Tx.Scan] returns all.
func (c *Client) Read(ctx context.Context, request *pb.ReadRequest) (*pb.ReadResponse, error) {
	return call(ctx, c, stub.Read, request, readOnly)
}

// ReadStream returns one page of a stream by offset, forwards or backwards.
func (c *Client) ReadStream(
	ctx context.Context, request *pb.ReadStreamRequest,
) (*pb.ReadStreamResponse, error) {
	return call(ctx, c, stub.ReadStream, request, readOnly)
}

// AdvanceCursor records that the consumer has applied a version that was not partial.
func (c *Client) AdvanceCursor(ctx context.Context, consumer string, streams []string, version uint64) error {
	request := &pb.AdvanceCursorRequest{Consumer: consumer, Streams: streams, Version: version}
	_, err := call(ctx, c, stub.AdvanceCursor, request, idempotent)
	return err
}

// AdvancePrefix is AdvanceCursor for a pull by prefix. The streams are those that it lists beside the prefix.
func (c *Client) AdvancePrefix(
	ctx context.Context, consumer, prefix string, streams []string, version uint64,
) error {
	request := &pb.AdvanceCursorRequest{Consumer: consumer, Prefix: &prefix, Streams: streams, Version: version}
	_, err := call(ctx, c, stub.AdvanceCursor, request, idempotent)
	return err
}

// DeletePrefixCursors is DeleteCursor, and also removes the consumer's cursors and position under a prefix.
func (c *Client) DeletePrefixCursors(ctx context.Context, consumer, prefix string, streams []string) error {
	request := &pb.DeleteCursorRequest{Consumer: consumer, Prefix: &prefix, Streams: streams}
	_, err := call(ctx, c, stub.DeleteCursor, request, atMostOnce)
	return err
}

// DeleteCursor removes a consumer's cursors. It is not sent again after an unknown outcome.
func (c *Client) DeleteCursor(ctx context.Context, consumer string, streams []string) error {
	request := &pb.DeleteCursorRequest{Consumer: consumer, Streams: streams}
	_, err := call(ctx, c, stub.DeleteCursor, request, atMostOnce)
	return err
}

// CreateStream creates a stream, unless it exists.
func (c *Client) CreateStream(ctx context.Context, name string) (*pb.Stream, error) {
	return call(ctx, c, stub.CreateStream, &pb.CreateStreamRequest{Name: name}, idempotent)
}

// CreateTable creates a table, unless it exists.
func (c *Client) CreateTable(ctx context.Context, name string) (*pb.Stream, error) {
	return call(ctx, c, stub.CreateStream, &pb.CreateStreamRequest{Name: name, IsTable: true}, idempotent)
}

// CreateTyped creates a typed table, or a typed stream if the schema has no key, unless it exists.
func (c *Client) CreateTyped(ctx context.Context, name string, schema *pb.Schema) (*pb.Stream, error) {
	request := &pb.CreateStreamRequest{Name: name, IsTable: len(schema.Key) > 0, Schema: schema}
	return call(ctx, c, stub.CreateStream, request, idempotent)
}

// SetSchema replaces a stream's schema. That of a typed stream may only grow.
func (c *Client) SetSchema(ctx context.Context, name string, schema *pb.Schema) error {
	_, err := call(ctx, c, stub.SetSchema, &pb.SetSchemaRequest{Name: name, Schema: schema}, idempotent)
	return err
}

// SetRetention sets how long a stream keeps its records, or a table its rows.
func (c *Client) SetRetention(ctx context.Context, request *pb.SetRetentionRequest) error {
	_, err := call(ctx, c, stub.SetRetention, request, idempotent)
	return err
}

// DescribeStream returns a stream's offsets, cursors and retention.
func (c *Client) DescribeStream(ctx context.Context, name string) (*pb.DescribeStreamResponse, error) {
	return call(ctx, c, stub.DescribeStream, &pb.StreamRequest{Name: name}, readOnly)
}

// ListStreams returns all streams and tables whose names start with the prefix.
func (c *Client) ListStreams(ctx context.Context, prefix string) ([]*pb.Stream, error) {
	var streams []*pb.Stream
	for after := ""; ; after = streams[len(streams)-1].Name {
		request := &pb.ListStreamsRequest{Prefix: prefix, After: after}
		page, err := call(ctx, c, stub.ListStreams, request, readOnly)
		if err != nil {
			return nil, err
		}
		streams = append(streams, page.Streams...)
		if !page.More {
			return streams, nil
		}
	}
}

// DeleteStream deletes a stream or a table. It is not sent again after an unknown outcome.
func (c *Client) DeleteStream(ctx context.Context, name string) error {
	_, err := call(ctx, c, stub.DeleteStream, &pb.StreamRequest{Name: name}, atMostOnce)
	return err
}
