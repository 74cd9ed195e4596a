package examples

import (
	"context"
	"errors"
	"time"

	"millrace"
	pb "millrace/millracev1"
)

const locks = "locks"

// ErrLockLost says that nothing was written, because the lock has expired or was released.
var ErrLockLost = errors.New("the lock is no longer held")

// Locks are rows with a TTL, so a dead holder's lock becomes free.
type Locks struct{ client *millrace.Client }

// Lock is an acquired lock. Its holder may stall past the TTL, so each write has to check the token.
type Lock struct {
	// Token is the fencing token: the row's position. Each later holder's compares higher as text.
	Token  string
	client *millrace.Client
	key    []byte
}

// OpenLocks creates the table, unless it exists.
func OpenLocks(ctx context.Context, client *millrace.Client) (Locks, error) {
	_, err := client.CreateTable(ctx, locks)
	return Locks{client}, err
}

// Acquire waits until it has the lock. Waiters get it in no particular order.
func (l Locks) Acquire(ctx context.Context, name string, ttl time.Duration) (Lock, error) {
	key, ttlMs := []byte(name), uint64(max(ttl.Milliseconds(), 0))
	for {
		response, err := l.client.Transact(ctx, &pb.TransactRequest{
			Conditions: []*pb.Condition{{Table: locks, Key: key, Exists: new(false)}},
			Writes:     []*pb.Write{{Table: locks, Key: key, Value: []byte{}, TtlMs: &ttlMs}},
		})
		if err != nil {
			return Lock{}, err
		}
		if response.Committed {
			return Lock{response.Position, l.client, key}, nil
		}
		err = l.waitForChange(ctx, key, response.Version)
		if err != nil && millrace.Code(err) != "trimmed" {
			return Lock{}, err
		}
	}
}

func (l Locks) waitForChange(ctx context.Context, key []byte, after uint64) error {
	request := &pb.PullRequest{Streams: []string{locks}, Key: key, After: &after, Follow: true}
	for version, err := range l.client.Pull(ctx, request) {
		if err != nil || len(version.Records) > 0 {
			return err
		}
	}
	return nil
}

// Commit writes and appends only if the lock is still held.
func (l Lock) Commit(ctx context.Context, writes []*pb.Write, appends []*pb.Event) error {
	response, err := l.client.Transact(ctx, &pb.TransactRequest{
		Conditions: []*pb.Condition{{Table: locks, Key: l.key, Position: &l.Token}},
		Writes:     writes,
		Appends:    appends,
	})
	if err == nil && !response.Committed {
		return ErrLockLost
	}
	return err
}

// Release frees the lock, but never a later holder's.
func (l Lock) Release(ctx context.Context) error {
	return l.Commit(ctx, []*pb.Write{{Table: locks, Key: l.key, Delete: true}}, nil)
}
