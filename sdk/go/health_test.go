package millrace_test

import (
	"io"
	"syscall"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	health "google.golang.org/grpc/health/grpc_health_v1"
)

func TestHealthIsServingUntilAStop(t *testing.T) {
	n := startNode(t)
	connection := must(grpc.NewClient(n.address, grpc.WithTransportCredentials(insecure.NewCredentials())))
	defer func() { succeeds(t, connection.Close()) }()
	client := health.NewHealthClient(connection)
	watch := must(client.Watch(t.Context(), &health.HealthCheckRequest{Service: "millrace.v1.Millrace"}))
	if must(watch.Recv()).Status == health.HealthCheckResponse_NOT_SERVING {
		equal(t, must(watch.Recv()).Status, health.HealthCheckResponse_SERVING)
	}
	equal(t, must(client.Check(t.Context(), &health.HealthCheckRequest{})).Status, health.HealthCheckResponse_SERVING)

	succeeds(t, n.process.Process.Signal(syscall.SIGTERM))
	equal(t, must(watch.Recv()).Status, health.HealthCheckResponse_NOT_SERVING)
	_, err := watch.Recv()
	equal(t, err, io.EOF)
	succeeds(t, n.process.Wait())
}
