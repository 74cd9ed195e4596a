package millrace_test

import (
	"context"
	"errors"
	"net"
	"strings"
	"syscall"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/encoding/gzip"

	"millrace"
	pb "millrace/millracev1"
)

func TestTransactKeepsItsOutcomeWhenTheResponseIsLost(t *testing.T) {
	n, _ := setUp(t)
	client := n.loseResponse("Transact", func() { n.kill(); n.start() })
	request := &pb.TransactRequest{
		Conditions: []*pb.Condition{{Table: table, Key: []byte("a"), Exists: new(false)}},
		Writes:     []*pb.Write{{Table: table, Key: []byte("a"), Value: []byte("1")}},
		Appends:    []*pb.Event{event("opened")},
	}
	first := must(client.Transact(t.Context(), request))
	equal(t, first.Committed && first.IsRepeat, true)
	// The caller's request still has no id, so this is a new transaction.
	equal(t, must(client.Transact(t.Context(), request)).FailedConditions, []uint32{0})
	equal(t, storedEvents(t, client), []string{"opened"})
}

func TestTheIdOfAnUnknownOutcomeResolvesIt(t *testing.T) {
	n, client := setUp(t)
	ctx, cancel := context.WithCancel(t.Context())
	request := appendOf("once")
	_, err := n.loseResponse("Append", cancel).Append(ctx, request)
	failure := fails(t, err, "canceled")
	equal(t, failure.OutcomeUnknown && errors.Is(err, context.Canceled), true)
	request.RequestId = failure.RequestID
	equal(t, must(client.Append(t.Context(), request)).IsRepeat, true)
	equal(t, storedEvents(t, client), []string{"once"})
}

func TestALaterErrorLeavesTheOutcomeUnknown(t *testing.T) {
	n, _ := setUp(t)
	client := n.intercept("Append", func(_ int, request any, send func() error) error {
		if err := send(); err != nil {
			return err
		}
		request.(*pb.AppendRequest).Appends = nil
		return errReset
	})
	_, err := client.Append(t.Context(), appendOf("a"))
	equal(t, fails(t, err, "malformed").OutcomeUnknown, true)
}

func TestOnlyASentWriteHasAnUnknownOutcome(t *testing.T) {
	n, client := setUp(t)
	succeeds(t, n.process.Process.Signal(syscall.SIGSTOP))
	must(syscall.Wait4(n.process.Process.Pid, nil, syscall.WUNTRACED, nil))
	ctx, cancel := context.WithTimeout(t.Context(), time.Second)
	defer cancel()
	_, err := client.Append(ctx, appendOf("sent"))
	equal(t, fails(t, err, "timed_out").OutcomeUnknown, true)

	_, err = n.connect(millrace.Options{Timeout: 50 * time.Millisecond}).Append(t.Context(), appendOf("unsent"))
	equal(t, fails(t, err, "timed_out").OutcomeUnknown, false)
}

func TestCallsAndPullsLeaveDeadAndHungNodes(t *testing.T) {
	n, _ := setUp(t)
	dead, hung := must(net.Listen("tcp", "127.0.0.1:0")), must(net.Listen("tcp", "127.0.0.1:0"))
	dead.Close()
	defer hung.Close()
	options := millrace.Options{
		Addresses:      []string{dead.Addr().String(), hung.Addr().String()},
		AttemptTimeout: 200 * time.Millisecond,
	}
	must(n.connect(options).Append(t.Context(), appendOf("a")))
	equal(t, storedEvents(t, n.connect(options)), []string{"a"})
}

func TestRefusalsAreFinal(t *testing.T) {
	_, client := setUp(t)
	for code, event := range map[string]*pb.Event{
		"unknown_stream":        {Stream: "missing"},
		"wrong_kind":            {Stream: table},
		"malformed":             {Stream: "\xff"},
		"transaction_too_large": event(strings.Repeat("x", 49<<20)),
	} {
		_, err := client.Append(t.Context(), &pb.AppendRequest{Appends: []*pb.Event{event}})
		failure := fails(t, err, code)
		equal(t, failure.Retryable || failure.OutcomeUnknown, false)
	}
	client.Close()
	_, err := client.ListStreams(t.Context(), "")
	fails(t, err, "canceled")
}

func TestStreamsAndCursors(t *testing.T) {
	_, client := setUp(t)
	ctx, streams := t.Context(), []string{events}
	succeeds(t, client.SetRetention(ctx, &pb.SetRetentionRequest{Name: events, Forever: true}))
	version := must(client.Append(ctx, appendOf("a"))).Version
	for _, err := range client.Pull(ctx, &pb.PullRequest{Streams: streams, Consumer: "reader"}) {
		succeeds(t, err)
	}
	succeeds(t, client.AdvanceCursor(ctx, "reader", streams, version))
	equal(t, must(client.DescribeStream(ctx, events)).Cursors[0].Version, version)
	succeeds(t, client.DeleteCursor(ctx, "reader", streams))
	equal(t, len(must(client.DescribeStream(ctx, events)).Cursors), 0)
	equal(t, must(client.ListStreams(ctx, "ev"))[0].Name, events)
	succeeds(t, client.DeleteStream(ctx, events))
	equal(t, len(must(client.ListStreams(ctx, "ev"))), 0)
}

func TestALostDeleteSparesANewStreamOfTheSameName(t *testing.T) {
	n, client := setUp(t)
	lossy := n.loseResponse("DeleteStream", func() { must(client.CreateStream(t.Context(), events)) })
	equal(t, fails(t, lossy.DeleteStream(t.Context(), events), "transport").OutcomeUnknown, true)
	equal(t, len(must(client.ListStreams(t.Context(), events))), 1)
}

func TestAnAddCountsOnceWhenTheResponseIsLost(t *testing.T) {
	n, client := setUp(t)
	equal(t, must(n.loseResponse("Transact", func() {}).Add(t.Context(), table, nil, 5)), 5)
	equal(t, must(client.Add(t.Context(), table, nil, -7)), -2)
}

func TestAppendAndReadStreamWithGzip(t *testing.T) {
	n, _ := setUp(t)
	compress := grpc.WithDefaultCallOptions(grpc.UseCompressor(gzip.Name))
	client := n.connect(millrace.Options{DialOptions: []grpc.DialOption{compress}})
	long := strings.Repeat("b", 100_000)
	must(client.Append(t.Context(), appendOf("a", long)))
	request := &pb.ReadStreamRequest{Stream: events, Reverse: true, Limit: new(uint32(1))}
	page := must(client.ReadStream(t.Context(), request))
	equal(t, []any{string(page.Records[0].Value), page.More, page.NextOffset}, []any{long, true, uint64(2)})
	equal(t, storedEvents(t, client), []string{"a", long})
}
