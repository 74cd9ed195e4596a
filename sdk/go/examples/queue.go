package examples

import (
	"context"
	"errors"
	"math/rand/v2"
	"time"

	"millrace"
	pb "millrace/millracev1"
)

const (
	jobs, claims, completions = "jobs", "claims", "completions"
	// Workers choose among so many of the first jobs. It should be well above their number.
	candidates uint32 = 64
)

var (
	// ErrNoJob says that no job is free. Try again later.
	ErrNoJob = errors.New("no job is free")
	// ErrClaimExpired says that the result was dropped, and the job is left to another worker.
	ErrClaimExpired = errors.New("the claim has expired")
)

// Queue gives jobs to competing workers. A job may run several times, but its completion is recorded once.
type Queue struct{ client *millrace.Client }

// Job is a claimed job.
type Job struct {
	ID, Input     []byte
	claimPosition string
}

// OpenQueue creates the tables and the stream, unless they exist.
func OpenQueue(ctx context.Context, client *millrace.Client) (Queue, error) {
	for _, table := range []string{jobs, claims} {
		if _, err := client.CreateTable(ctx, table); err != nil {
			return Queue{}, err
		}
	}
	_, err := client.CreateStream(ctx, completions)
	return Queue{client}, err
}

// Enqueue adds a job with a new id. Jobs start roughly in the order of their ids.
func (q Queue) Enqueue(ctx context.Context, id string, input []byte) error {
	return q.client.Run(ctx, func(tx *millrace.Tx) error {
		tx.Put(jobs, []byte(id), input)
		return nil
	})
}

// Claim takes a free job. If the worker dies or stalls, the job is free again after the TTL.
func (q Queue) Claim(ctx context.Context, ttl time.Duration) (Job, error) {
	reads := []*pb.Query{{Table: jobs, Limit: new(candidates)}, {Table: claims, Limit: new(candidates)}}
	read, err := q.client.Read(ctx, &pb.ReadRequest{Reads: reads})
	if err != nil {
		return Job{}, err
	}
	rows, isClaimed := read.Results[0].Rows, map[string]bool{}
	for _, claim := range read.Results[1].Rows {
		isClaimed[string(claim.Key)] = true
	}
	// In random order, or all workers would try the same job.
	for _, index := range rand.Perm(len(rows)) {
		id := rows[index].Key
		if isClaimed[string(id)] {
			continue
		}
		claim, err := q.client.Transact(ctx, &pb.TransactRequest{
			Conditions: []*pb.Condition{
				{Table: jobs, Key: id, Exists: new(true)},
				{Table: claims, Key: id, Exists: new(false)},
			},
			Writes: []*pb.Write{
				{Table: claims, Key: id, Value: []byte{}, TtlMs: new(uint64(max(ttl.Milliseconds(), 0)))},
			},
		})
		if err != nil {
			return Job{}, err
		}
		if claim.Committed {
			return Job{id, rows[index].Value, claim.Position}, nil
		}
	}
	return Job{}, ErrNoJob
}

// Complete removes the job and records its result in one commit, if the claim is still this worker's.
func (q Queue) Complete(ctx context.Context, job Job, result []byte) error {
	response, err := q.client.Transact(ctx, &pb.TransactRequest{
		Conditions: []*pb.Condition{{Table: claims, Key: job.ID, Position: &job.claimPosition}},
		Writes: []*pb.Write{
			{Table: jobs, Key: job.ID, Delete: true},
			{Table: claims, Key: job.ID, Delete: true},
		},
		Appends: []*pb.Event{{Stream: completions, Key: job.ID, Value: result}},
	})
	if err == nil && !response.Committed {
		return ErrClaimExpired
	}
	return err
}
