// Runs the applications of sdk/go/examples against one address, and prints a line for each outcome.
// At SIGTERM it finishes its calls and the queue. Any error from the client ends it with a failure.
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"math/rand/v2"
	"os"
	"os/signal"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"millrace"
	"millrace/examples"
	pb "millrace/millracev1"
)

const (
	ttl, stall, pause       = time.Second, 2500 * time.Millisecond, 20 * time.Millisecond
	accountCount, lockCount = 12, 3
	backlogMax              = 100
)

var (
	ctx             = context.Background()
	stopping, _     = signal.NotifyContext(ctx, syscall.SIGTERM)
	callers         sync.WaitGroup
	serial, backlog atomic.Int64
)

func main() {
	queue, accounts := must(examples.OpenQueue(ctx, connect())), examples.Accounts{Client: connect()}
	counter, locks := must(examples.OpenCounter(ctx, connect(), "hot")), must(examples.OpenLocks(ctx, connect()))
	for number := range accountCount {
		check(accounts.Open(ctx, account(number), 1000))
	}
	repeat(2, func() { enqueue(queue) })
	repeat(8, func() { work(queue) })
	repeat(6, func() { transfer(accounts) })
	repeat(32, func() { add(counter) })
	repeat(9, func() { hold(locks) })
	callers.Wait()
	for backlog.Load() > 0 {
		work(queue)
	}
	fmt.Println("total", must(counter.Value(ctx)))
}

func repeat(callerCount int, step func()) {
	for range callerCount {
		callers.Go(func() {
			for ; stopping.Err() == nil; time.Sleep(pause) {
				step()
			}
		})
	}
}

func enqueue(queue examples.Queue) {
	if backlog.Load() < backlogMax {
		id := newID()
		check(queue.Enqueue(ctx, id, nil))
		backlog.Add(1)
		fmt.Println("enqueued", id)
	}
}

func work(queue examples.Queue) {
	job, err := queue.Claim(ctx, ttl)
	if isRefused(err, examples.ErrNoJob) {
		return
	}
	maybeStall(20)
	if result := newID(); isRefused(queue.Complete(ctx, job, []byte(result)), examples.ErrClaimExpired) {
		fmt.Println("expired", string(job.ID))
	} else {
		backlog.Add(-1)
		fmt.Println("completed", string(job.ID), result)
	}
}

func transfer(accounts examples.Accounts) {
	id, numbers := newID(), rand.Perm(accountCount)
	err := accounts.Transfer(ctx, id, account(numbers[0]), account(numbers[1]), 1+rand.Int64N(500))
	if !isRefused(err, examples.ErrInsufficientFunds) {
		fmt.Println("transferred", id)
	}
}

func add(counter examples.Counter) {
	amount := 1 + rand.Int64N(9)
	fmt.Println("added", must(counter.Add(ctx, amount)), amount)
}

// hold writes twice under a lock, and sometimes stalls in between.
func hold(locks examples.Locks) {
	name := fmt.Sprint("lock-", rand.N(lockCount))
	lock := must(locks.Acquire(ctx, name, ttl))
	write := func() {
		events := []*pb.Event{{Stream: "guarded", Key: []byte(name), Value: []byte(lock.Token)}}
		if isRefused(lock.Commit(ctx, nil, events), examples.ErrLockLost) {
			fmt.Println("fenced", name, lock.Token)
		} else {
			fmt.Println("wrote", name, lock.Token)
		}
	}
	write()
	maybeStall(6)
	write()
	isRefused(lock.Release(ctx), examples.ErrLockLost)
}

func maybeStall(oneIn int) {
	if stopping.Err() == nil && rand.N(oneIn) == 0 {
		time.Sleep(stall)
	}
}

func connect() *millrace.Client {
	return must(millrace.NewClient(millrace.Options{Addresses: os.Args[1:]}))
}

func account(number int) string { return fmt.Sprint("account-", number) }

func newID() string { return fmt.Sprintf("%09d", serial.Add(1)) }

func isRefused(err, refusal error) bool {
	if !errors.Is(err, refusal) {
		check(err)
	}
	return err != nil
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func check(err error) {
	if err != nil {
		log.Panic(err)
	}
}
