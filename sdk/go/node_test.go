// Real nodes, injected failures and expectations for the tests.

package millrace_test

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"os"
	"os/exec"
	"path"
	"reflect"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"millrace"
	pb "millrace/millracev1"
)

const table, events = "accounts", "events"

var errReset = status.Error(codes.Unavailable, "injected reset")

type node struct {
	t       *testing.T
	address string
	options []string
	process *exec.Cmd
}

// setUp starts a node with the table and the stream.
func setUp(t *testing.T) (*node, *millrace.Client) {
	n := startNode(t)
	client := n.connect(millrace.Options{})
	must(client.CreateTable(t.Context(), table))
	must(client.CreateStream(t.Context(), events))
	return n, client
}

func startNode(t *testing.T, options ...string) *node {
	n := &node{t: t, address: "127.0.0.1:0", options: append(options, "--dir", t.TempDir())}
	n.start()
	t.Cleanup(n.kill)
	return n
}

func (n *node) start() {
	arguments := append([]string{"serve", "-ojson", "--listen", "127.0.0.1:0", "--api", n.address}, n.options...)
	var log bytes.Buffer
	n.process = exec.Command(binary(n.t), arguments...)
	n.process.Stderr = &log
	output := must(n.process.StdoutPipe())
	succeeds(n.t, n.process.Start())
	var started struct{ API string }
	if err := json.NewDecoder(output).Decode(&started); err != nil {
		n.kill()
		n.t.Fatalf("the node did not start: %v\n%s", err, &log)
	}
	n.address = started.API
}

func (n *node) kill() {
	_ = n.process.Process.Kill()
	_ = n.process.Wait()
}

// connect puts the node after any addresses of the options.
func (n *node) connect(options millrace.Options) *millrace.Client {
	options.Addresses = append(options.Addresses, n.address)
	client := must(millrace.NewClient(options))
	n.t.Cleanup(client.Close)
	return client
}

// intercept returns a client whose calls of one method go through the hook. They count from 1.
func (n *node) intercept(
	name string, hook func(count int, request any, send func() error) error,
) *millrace.Client {
	count := 0
	interceptor := func(
		ctx context.Context, method string, request, response any,
		connection *grpc.ClientConn, invoke grpc.UnaryInvoker, options ...grpc.CallOption,
	) error {
		send := func() error { return invoke(ctx, method, request, response, connection, options...) }
		if path.Base(method) != name {
			return send()
		}
		count++
		return hook(count, request, send)
	}
	return n.connect(millrace.Options{DialOptions: []grpc.DialOption{grpc.WithUnaryInterceptor(interceptor)}})
}

// loseResponse returns a client that loses the method's first response, and calls `then` at that point.
func (n *node) loseResponse(method string, then func()) *millrace.Client {
	return n.intercept(method, func(count int, _ any, send func() error) error {
		if err := send(); err != nil || count > 1 {
			return err
		}
		then()
		return errReset
	})
}

func binary(t *testing.T) string {
	file := os.Getenv("MILLRACE_BINARY")
	if file == "" {
		t.Fatal("set MILLRACE_BINARY, or run scripts/go test")
	}
	return file
}

func event(value string) *pb.Event {
	return &pb.Event{Stream: events, Value: []byte(value)}
}

func appendOf(values ...string) *pb.AppendRequest {
	request := &pb.AppendRequest{}
	for _, value := range values {
		request.Appends = append(request.Appends, event(value))
	}
	return request
}

func storedEvents(t *testing.T, client *millrace.Client) (values []string) {
	for version, err := range client.Pull(t.Context(), &pb.PullRequest{Streams: []string{events}}) {
		succeeds(t, err)
		for _, record := range version.Records {
			values = append(values, string(record.Value))
		}
	}
	return values
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func succeeds(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func fails(t *testing.T, err error, code string) *millrace.Error {
	t.Helper()
	if millrace.Code(err) != code {
		t.Fatalf("got %v, want the code %s", err, code)
	}
	failure, _ := errors.AsType[*millrace.Error](err)
	return failure
}

func equal[T any](t *testing.T, got, want T) {
	t.Helper()
	if !reflect.DeepEqual(got, want) {
		t.Fatalf("got %v, want %v", got, want)
	}
}
