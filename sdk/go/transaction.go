package millrace

import (
	"bytes"
	"context"
	"crypto/rand"
	"errors"
	"time"

	"google.golang.org/protobuf/proto"

	pb "millrace/millracev1"
)

// Run runs a strictly serializable transaction, and commits it once.
//
// After a conflict the body runs again, so it should have no other effects. No attempt begins after
// Options.Timeout. An error from the body or from any read ends the attempt without a commit.
func (c *Client) Run(ctx context.Context, body func(*Tx) error) error {
	retryToken := ""
	for retry := c.newRetries(); ; {
		tx := &Tx{ctx: ctx, client: c, writes: map[rowKey]*pb.Write{}}
		tx.request.RetryToken = retryToken
		err := body(tx)
		tx.ended = true
		if err == nil && tx.err == nil {
			tx.err = tx.commit()
		}
		failure, failed := errors.AsType[*Error](tx.err)
		if failed && failure.needsNewReads() && retry.pause(ctx, failure) {
			retryToken = tx.request.RetryToken
			continue
		}
		if err != nil {
			return err
		}
		return tx.err
	}
}

// Tx is one attempt of [Client.Run], for one goroutine. Reads see one version, and the attempt's writes.
// Its methods copy their arguments, and panic once the body has returned.
type Tx struct {
	ctx     context.Context
	client  *Client
	version *uint64
	writes  map[rowKey]*pb.Write
	request pb.CommitRequest
	// The first failure, which counts even if the body ignores it.
	err   error
	ended bool
}

type rowKey struct{ table, key string }

// Get returns a key's value, and whether it has a row.
func (tx *Tx) Get(table string, key []byte) (value []byte, found bool, err error) {
	tx.checkOpen()
	if own, written := tx.writes[rowKey{table, string(key)}]; written {
		return bytes.Clone(own.Value), !own.Delete, nil
	}
	result, err := tx.read(&pb.Query{Table: table, Key: present(key)})
	if err != nil || len(result.Rows) == 0 {
		return nil, false, err
	}
	return present(result.Rows[0].Value), true, nil
}

// Put sets a key's value.
func (tx *Tx) Put(table string, key, value []byte) {
	tx.write(&pb.Write{Table: table, Key: present(key), Value: present(value)})
}

// PutWithTTL is Put for a row that is deleted this long after the commit, unless it is written again first.
// The TTL is rounded up to milliseconds. If it is not positive, the transaction fails with "malformed".
func (tx *Tx) PutWithTTL(table string, key, value []byte, ttl time.Duration) {
	if ttl <= 0 && tx.err == nil {
		tx.err = newError("malformed", "the TTL (%v) must be positive", ttl)
	}
	ms := uint64((ttl - 1).Milliseconds() + 1)
	tx.write(&pb.Write{Table: table, Key: present(key), Value: present(value), TtlMs: &ms})
}

// Delete removes a key's row, if it has one.
func (tx *Tx) Delete(table string, key []byte) {
	tx.write(&pb.Write{Table: table, Key: present(key), Delete: true})
}

// DeleteRange removes the rows that [Tx.Scan] returns for the query, and returns their number.
func (tx *Tx) DeleteRange(query *pb.Query) (int, error) {
	rows, err := tx.Scan(query)
	for _, row := range rows {
		tx.Delete(query.Table, row.Key)
	}
	return len(rows), err
}

// Append adds an event to a stream that is not a table.
func (tx *Tx) Append(event *pb.Event) {
	tx.checkOpen()
	tx.request.Appends = append(tx.request.Appends, proto.CloneOf(event))
}

func (tx *Tx) write(write *pb.Write) {
	tx.checkOpen()
	row := rowKey{write.Table, string(write.Key)}
	if earlier, written := tx.writes[row]; written {
		earlier.Value, earlier.Delete, earlier.TtlMs = write.Value, write.Delete, write.TtlMs
		return
	}
	tx.writes[row] = write
	tx.request.Writes = append(tx.request.Writes, write)
}

func (tx *Tx) read(query *pb.Query) (*pb.QueryResult, error) {
	if tx.err != nil {
		return nil, tx.err
	}
	request := &pb.ReadRequest{Version: tx.version, Reads: []*pb.Query{query}}
	response, err := tx.client.Read(tx.ctx, request)
	if Code(err) == "too_old" && len(tx.request.Ranges) > 0 {
		// The node reads at a later version if these are unchanged. After any refusal, the body runs again.
		request.Ranges = tx.request.Ranges
		if later, failure := tx.client.Read(tx.ctx, request); failure == nil || tx.ctx.Err() != nil {
			response, err = later, failure
		}
	}
	if err != nil {
		tx.err = err
		return nil, err
	}
	tx.version, tx.request.ReadVersion = new(response.Version), response.Version
	tx.request.Ranges = append(tx.request.Ranges, response.Results[0].Ranges...)
	return response.Results[0], nil
}

func (tx *Tx) commit() error {
	if len(tx.request.Writes)+len(tx.request.Appends) == 0 {
		return nil
	}
	tx.request.RequestId = rand.Text()
	response, err := call(tx.ctx, tx.client, stub.Commit, &tx.request, idempotent)
	if err == nil && !response.Committed {
		tx.request.RetryToken = response.RetryToken
		return &Error{Code: "conflict", Detail: response.Reason, Retryable: true}
	}
	return err
}

func (tx *Tx) checkOpen() {
	if tx.ended {
		panic("millrace: the transaction has ended")
	}
}

// present returns a copy that is not nil: protobuf leaves out an optional field that is nil.
func present(data []byte) []byte {
	return append([]byte{}, data...)
}
