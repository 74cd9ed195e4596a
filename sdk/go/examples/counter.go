// Package examples has four small applications to copy from: a [Counter], a job [Queue], [Accounts] in an
// event store, and [Locks]. Any number of goroutines and processes can use each at once.
package examples

import (
	"context"
	"strconv"

	"millrace"
	pb "millrace/millracev1"
)

const counters = "counters"

// Counter is one row with many writers. Each node combines its waiting adds into one transaction.
type Counter struct {
	client *millrace.Client
	key    []byte
}

// OpenCounter creates the table, unless it exists.
func OpenCounter(ctx context.Context, client *millrace.Client, name string) (Counter, error) {
	_, err := client.CreateTable(ctx, counters)
	return Counter{client, []byte(name)}, err
}

// Add counts once, even if the client has to resend it. It returns the value just after this add.
func (c Counter) Add(ctx context.Context, amount int64) (int64, error) {
	return c.client.Add(ctx, counters, c.key, amount)
}

// Value includes every add that has returned.
func (c Counter) Value(ctx context.Context) (int64, error) {
	read, err := c.client.Read(ctx, &pb.ReadRequest{Reads: []*pb.Query{{Table: counters, Key: c.key}}})
	if err != nil || len(read.Results[0].Rows) == 0 {
		return 0, err
	}
	return strconv.ParseInt(string(read.Results[0].Rows[0].Value), 10, 64)
}
