package millrace_test

import (
	"strings"
	"testing"

	"millrace"
	pb "millrace/millracev1"
)

func TestReadTablesContinuesAfterARestartWithoutAdvancingItsCursor(t *testing.T) {
	n, client := setUp(t)
	must(client.Add(t.Context(), table, []byte("a"), 1))
	var seen []string
	var first *pb.TableCommit
	request := &pb.ReadTablesRequest{Tables: []string{table}, Consumer: "c", Follow: true, OldRows: true}
	for event, err := range client.ReadTables(t.Context(), request) {
		succeeds(t, err)
		if event.ResetTable != nil {
			seen = append(seen, "reset")
		}
		for _, change := range event.Changes.GetRows() {
			seen = append(seen, string(change.OldRow)+">"+string(change.Row))
		}
		if event.Commit != nil && first == nil {
			first = event.Commit
			n.kill()
			n.start()
			must(client.Add(t.Context(), table, []byte("a"), 1))
		} else if event.Commit != nil && len(seen) > 2 {
			break
		}
	}
	equal(t, seen, []string{"reset", ">1", "1>2"})
	cursor := func() uint64 { return must(client.DescribeStream(t.Context(), table)).Cursors[0].Version }
	equal(t, cursor(), 0)
	succeeds(t, client.AdvanceCursor(t.Context(), first.Cursor, request.Tables, first.Version))
	equal(t, cursor(), first.Version)
}

func TestReadTablesFailsInsideATransaction(t *testing.T) {
	n, client := setUp(t)
	// More than gRPC buffers.
	for _, key := range strings.Split("abcdefghijklmnopqrstuvwxyz", "") {
		write := &pb.Write{Table: table, Key: []byte(key), Value: make([]byte, 900<<10)}
		must(client.Transact(t.Context(), &pb.TransactRequest{Writes: []*pb.Write{write}}))
	}
	var last error
	request := &pb.ReadTablesRequest{Tables: []string{table}}
	for event, err := range n.connect(millrace.Options{}).ReadTables(t.Context(), request) {
		if last = err; event.GetResetTable() != nil {
			n.kill()
			n.start()
		}
	}
	equal(t, fails(t, last, "transport").Retryable, true)
}
