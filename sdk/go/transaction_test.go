package millrace_test

import (
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"millrace"
	pb "millrace/millracev1"
)

// increment counts in the length of a value, and appends the old count.
func increment(tx *millrace.Tx) error {
	value, _, err := tx.Get(table, []byte("count"))
	tx.Put(table, []byte("count"), append(value, 'x'))
	tx.Append(event(strconv.Itoa(len(value))))
	return err
}

func TestConcurrentIncrementsAreSerialized(t *testing.T) {
	_, client := setUp(t)
	var group sync.WaitGroup
	var want []string
	results := make([]error, 20)
	for index := range results {
		want = append(want, strconv.Itoa(index))
		group.Go(func() { results[index] = client.Run(t.Context(), increment) })
	}
	group.Wait()
	succeeds(t, errors.Join(results...))
	equal(t, storedEvents(t, client), want)
}

func TestATypedTableIsScannedByValueOverPages(t *testing.T) {
	_, client := setUp(t)
	schema := &pb.Schema{Columns: []*pb.Column{{Name: "k", Type: "integer"}}, Key: []string{"k"}}
	must(client.CreateTyped(t.Context(), "typed", schema))
	succeeds(t, client.Run(t.Context(), func(tx *millrace.Tx) error {
		for key := range 1200 {
			tx.Put("typed", fmt.Appendf(nil, "[%d]", key), fmt.Appendf(nil, `{"k":%d}`, key))
		}
		return nil
	}))
	succeeds(t, client.Run(t.Context(), func(tx *millrace.Tx) error {
		rows := must(tx.Scan(&pb.Query{Table: "typed", Begin: []byte("[9]"), End: []byte("[1100]")}))
		equal(t, len(rows), 1091)
		equal(t, string(rows[1].Key), "[10]")
		return nil
	}))
}

func TestAnInsertIntoAScannedRangeRunsTheBodyAgain(t *testing.T) {
	_, client := setUp(t)
	succeeds(t, client.Run(t.Context(), func(tx *millrace.Tx) error {
		rows := must(tx.Scan(&pb.Query{Table: table}))
		if len(rows) == 0 {
			succeeds(t, client.Run(t.Context(), increment))
			equal(t, len(must(tx.Scan(&pb.Query{Table: table}))), 0)
		}
		tx.Append(event(fmt.Sprint("rows: ", len(rows))))
		return nil
	}))
	equal(t, storedEvents(t, client), []string{"0", "rows: 1"})
}

func TestALostCommitResponseCommitsOnce(t *testing.T) {
	n, client := setUp(t)
	succeeds(t, n.loseResponse("Commit", func() { n.kill(); n.start() }).Run(t.Context(), increment))
	equal(t, storedEvents(t, client), []string{"0"})
}

func TestATooOldReadRunsTheBodyAgain(t *testing.T) {
	n, client := setUp(t)
	// Versions from before this are too old for the table.
	succeeds(t, client.DeleteStream(t.Context(), table))
	must(client.CreateTable(t.Context(), table))
	succeeds(t, client.Run(t.Context(), increment))
	stale := n.intercept("Read", func(count int, request any, send func() error) error {
		if count == 1 {
			request.(*pb.ReadRequest).Version = new(uint64(1))
		}
		return send()
	})
	var codes []string
	succeeds(t, stale.Run(t.Context(), func(tx *millrace.Tx) error {
		err := increment(tx)
		codes = append(codes, millrace.Code(err))
		return err
	}))
	equal(t, codes, []string{"too_old", ""})
	equal(t, storedEvents(t, client), []string{"0", "1"})
}

func TestATooOldReadContinuesUnlessEarlierReadsHaveChanged(t *testing.T) {
	_, client := setUp(t)
	for changed, want := range map[string]int{"later": 1, "earlier": 2} {
		runs, prefix := 0, changed+"/"
		succeeds(t, client.Run(t.Context(), func(tx *millrace.Tx) error {
			runs++
			must(tx.Scan(&pb.Query{Table: table, Prefix: []byte(prefix + "earlier")}))
			if runs == 1 {
				// A table that replaces another cannot be read at earlier versions.
				must(client.CreateTable(t.Context(), changed))
				succeeds(t, client.DeleteStream(t.Context(), changed))
				must(client.CreateTable(t.Context(), changed))
				write := &pb.Write{Table: table, Key: []byte(prefix + changed), Value: []byte("new")}
				must(client.Transact(t.Context(), &pb.TransactRequest{Writes: []*pb.Write{write}}))
			}
			if _, _, err := tx.Get(changed, nil); err != nil {
				return fails(t, err, "too_old")
			}
			equal(t, runs, want)
			equal(t, len(must(tx.Scan(&pb.Query{Table: table, Prefix: []byte(prefix)}))), 1)
			tx.Append(event("done"))
			return nil
		}))
	}
	equal(t, storedEvents(t, client), []string{"done", "done"})
}

func TestAFailedAttemptWritesNothing(t *testing.T) {
	_, client := setUp(t)
	own := errors.New("the body's own error")
	equal(t, client.Run(t.Context(), func(tx *millrace.Tx) error { tx.Append(event("a")); return own }), own)
	var escaped *millrace.Tx
	fails(t, client.Run(t.Context(), func(tx *millrace.Tx) error {
		_, _, _ = tx.Get("missing", []byte("a"))
		tx.Append(event("b"))
		escaped = tx
		return nil
	}), "unknown_stream")
	equal(t, storedEvents(t, client), nil)

	defer func() { equal(t, recover(), "millrace: the transaction has ended") }()
	escaped.Append(event("c"))
}

func TestReadsAgreeWithAModel(t *testing.T) {
	_, client := setUp(t)
	random, model := rand.New(rand.NewPCG(1, 2)), map[string]string{}
	// Keys are prefixes of each other, and fill more than two pages.
	key := func() []byte { return strconv.AppendInt(nil, random.Int64N(4000), 4) }
	for _, writes := range []int{10_000, 1000, 0} {
		succeeds(t, client.Run(t.Context(), func(tx *millrace.Tx) error {
			for index := range writes {
				if key := key(); random.IntN(4) == 0 {
					tx.Delete(table, key)
					delete(model, string(key))
				} else {
					model[string(key)] = strconv.Itoa(index)
					tx.Put(table, key, []byte(model[string(key)]))
				}
			}
			for _, query := range []*pb.Query{
				{}, {Limit: new(uint32(1500))}, {Prefix: []byte("2")}, {Begin: []byte("11"), End: []byte("33")},
				{Prefix: []byte("12"), Limit: new(uint32(40))}, {End: []byte{}},
			} {
				for _, reverse := range []bool{false, true} {
					query.Table, query.Reverse = table, reverse
					var got []string
					for _, row := range must(tx.Scan(query)) {
						got = append(got, fmt.Sprintf("%s=%s", row.Key, row.Value))
					}
					equal(t, got, scanModel(model, query))
				}
			}
			for range 50 {
				key := key()
				value, found, err := tx.Get(table, key)
				want, exists := model[string(key)]
				equal(t, []any{string(value), found, err}, []any{want, exists, nil})
			}
			return nil
		}))
	}
}

func TestNilIsTheEmptyKeyAndValue(t *testing.T) {
	_, client := setUp(t)
	succeeds(t, client.Run(t.Context(), increment))
	for _, want := range []bool{false, true} {
		succeeds(t, client.Run(t.Context(), func(tx *millrace.Tx) error {
			_, found, err := tx.Get(table, nil)
			equal(t, found, want)
			tx.Put(table, nil, nil)
			return err
		}))
	}
}

func TestATransactionNeedsNoReads(t *testing.T) {
	_, client := setUp(t)
	succeeds(t, client.Run(t.Context(), func(tx *millrace.Tx) error { tx.Append(event("a")); return nil }))
	equal(t, storedEvents(t, client), []string{"a"})
}

func TestEachCommitHasTheTokenOfTheLastRefusal(t *testing.T) {
	n, client := setUp(t)
	var tokens []string
	losing := n.intercept("Commit", func(count int, request any, send func() error) error {
		tokens = append(tokens, request.(*pb.CommitRequest).RetryToken)
		if count <= 2 {
			succeeds(t, client.Run(t.Context(), increment))
		}
		return send()
	})
	succeeds(t, losing.Run(t.Context(), increment))
	succeeds(t, losing.Run(t.Context(), increment))
	equal(t, tokens, []string{"", tokens[1], tokens[2], ""})
	equal(t, len(slices.Compact(tokens)), 4)
}

func TestTheLastWriteOfAKeySetsItsTTL(t *testing.T) {
	n, _ := setUp(t)
	sent := map[string]uint64{}
	client := n.intercept("Commit", func(_ int, request any, send func() error) error {
		for _, write := range request.(*pb.CommitRequest).Writes {
			sent[string(write.Key)] = write.GetTtlMs()
		}
		return send()
	})
	for _, ttl := range []time.Duration{0, -time.Second} {
		put := func(tx *millrace.Tx) error { tx.PutWithTTL(table, []byte("refused"), nil, ttl); return nil }
		fails(t, client.Run(t.Context(), put), "malformed")
	}
	succeeds(t, client.Run(t.Context(), func(tx *millrace.Tx) error {
		for _, key := range []string{"exact", "rounded", "put", "deleted"} {
			tx.PutWithTTL(table, []byte(key), nil, time.Second)
		}
		tx.PutWithTTL(table, []byte("rounded"), nil, time.Nanosecond)
		tx.Put(table, []byte("put"), nil)
		tx.Delete(table, []byte("deleted"))
		return nil
	}))
	equal(t, sent, map[string]uint64{"exact": 1000, "rounded": 1, "put": 0, "deleted": 0})
}

func TestDeleteRangeRemovesStoredRowsAndOwnWrites(t *testing.T) {
	_, client := setUp(t)
	succeeds(t, client.Run(t.Context(), increment))
	succeeds(t, client.Run(t.Context(), func(tx *millrace.Tx) error {
		tx.Put(table, []byte("cost"), nil)
		tx.Put(table, []byte("debt"), nil)
		equal(t, must(tx.DeleteRange(&pb.Query{Table: table, Prefix: []byte("c")})), 2)
		return nil
	}))
	rows := must(client.Read(t.Context(), &pb.ReadRequest{Reads: []*pb.Query{{Table: table}}})).Results[0].Rows
	equal(t, []any{len(rows), string(rows[0].Key)}, []any{1, "debt"})
}

func scanModel(model map[string]string, query *pb.Query) (rows []string) {
	for _, key := range slices.Sorted(maps.Keys(model)) {
		inRange := key >= string(query.Begin) && (query.End == nil || key < string(query.End))
		if inRange && strings.HasPrefix(key, string(query.Prefix)) {
			rows = append(rows, key+"="+model[key])
		}
	}
	if query.Reverse {
		slices.Reverse(rows)
	}
	if query.Limit != nil {
		rows = rows[:min(len(rows), int(*query.Limit))]
	}
	return rows
}
