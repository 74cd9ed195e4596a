package main

import (
	"bytes"
	"context"
	"fmt"
	"log"
	"time"

	pb "millrace/millracev1"
)

const jobsTable = "jobs"

// It has no lower bound, so the scan starts before all deleted jobs.
var headQuery = []*pb.Query{{Table: jobsTable, Limit: new(uint32(1))}}

// queue is a table of numbered jobs.
type queue struct{ client pb.MillraceClient }

func openQueue(address string) queue {
	client := pb.NewMillraceClient(dial(address))
	must(client.CreateStream(context.Background(), &pb.CreateStreamRequest{Name: jobsTable, IsTable: true}))
	return queue{client}
}

func (q queue) enqueue(first, jobs int) {
	request := &pb.TransactRequest{}
	for job := first; job < first+jobs; job++ {
		request.Writes = append(request.Writes, putJob(job))
	}
	must(q.client.Transact(context.Background(), request))
}

// skip passes jobs through the queue in batches, each of which replaces the backlog.
func (q queue) skip(first, jobs, backlog int) {
	for head := first; head < first+jobs; head += backlog {
		request := &pb.TransactRequest{Reads: headQuery}
		for job := head; job < min(head+backlog, first+jobs); job++ {
			request.Writes = append(request.Writes, deleteJob(job), putJob(job+backlog))
		}
		expectHead(must(q.client.Transact(context.Background(), request)).Results[0], head)
	}
}

// take reads and deletes the head in one transaction for each job, and prints the figures.
func (q queue) take(first, jobs int) {
	var latencies []time.Duration
	ctx, began := context.Background(), time.Now()
	for job := first; job < first+jobs; job++ {
		start := time.Now()
		read := must(q.client.Read(ctx, &pb.ReadRequest{Reads: headQuery}))
		expectHead(read.Results[0], job)
		response := must(q.client.Commit(ctx, &pb.CommitRequest{
			ReadVersion: read.Version, Ranges: read.Results[0].Ranges, Writes: []*pb.Write{deleteJob(job)},
		}))
		if !response.Committed {
			log.Fatalf("taking job %d did not commit: %s", job, response.Reason)
		}
		latencies = append(latencies, time.Since(start))
	}
	report(jobs, latencies, time.Since(began))
}

func expectHead(result *pb.QueryResult, job int) {
	if len(result.Rows) != 1 || !bytes.Equal(result.Rows[0].Key, jobKey(job)) {
		log.Fatalf("the head of the queue is %v, expected job %d", result.Rows, job)
	}
}

func putJob(job int) *pb.Write {
	return &pb.Write{Table: jobsTable, Key: jobKey(job), Value: make([]byte, valueBytes)}
}

func deleteJob(job int) *pb.Write {
	return &pb.Write{Table: jobsTable, Key: jobKey(job), Delete: true}
}

func jobKey(job int) []byte {
	return fmt.Appendf(nil, "%012d", job)
}
