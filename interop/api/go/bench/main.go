// Runs one workload on one system, and prints the figures as JSON.
package main

import (
	"crypto/rand"
	"encoding/json"
	"flag"
	"fmt"
	"log"
	"slices"
	"strings"
	"sync"
	"time"
)

const valueBytes = 100

func main() {
	work := flag.String("work", "swap", "swap, counter, or on a queue: enqueue, skip or take")
	system := flag.String("system", "", "millrace, millrace-id, etcd, or for a counter also postgres")
	address := flag.String("address", "", "HOST:PORT or PostgreSQL's URL; a counter takes several, with commas")
	callers := flag.Int("callers", 1, "concurrent calls, on one gRPC connection to each address")
	duration := flag.Duration("duration", time.Second, "the measured time, after a fifth as much of warm-up")
	first := flag.Int("first", 0, "the number of the first job")
	jobs := flag.Int("jobs", 1, "how many jobs")
	backlog := flag.Int("backlog", 1, "how many jobs are in the queue during skip")
	flag.Parse()

	switch *work {
	case "swap":
		measureSwaps(connect(*system, *address), *callers, *duration)
	case "counter":
		measureCounter(newCounter(*system, strings.Split(*address, ","), *callers), *callers, *duration)
	case "enqueue":
		openQueue(*address).enqueue(*first, *jobs)
	case "skip":
		openQueue(*address).skip(*first, *jobs, *backlog)
	case "take":
		openQueue(*address).take(*first, *jobs)
	default:
		log.Fatalf("unknown work %q", *work)
	}
}

// measureSwaps measures compare-and-swap, each caller on its own key.
func measureSwaps(swap swapper, callers int, duration time.Duration) {
	keys := make([]key, callers)
	for index := range keys {
		keys[index].name = []byte(rand.Text())
	}
	measure(callers, duration, func(caller int) {
		own := &keys[caller]
		next := fmt.Appendf(nil, "%0*d", valueBytes, own.swaps)
		if !swap(own.name, own.value, next) {
			log.Fatal("a swap with the current value failed")
		}
		own.value, own.swaps = next, own.swaps+1
	})
	if swap(keys[0].name, []byte("stale"), []byte("wrong")) {
		log.Fatal("a swap with a stale value succeeded")
	}
}

type key struct {
	name, value []byte
	swaps       int
}

// measure prints the figures, and returns the number of calls, including those of the warm-up.
func measure(callers int, duration time.Duration, call func(caller int)) int {
	warmUp := repeat(callers, duration/5, call)
	start := time.Now()
	latencies := repeat(callers, duration, call)
	calls := len(warmUp) + len(latencies)
	report(calls, latencies, time.Since(start))
	return calls
}

// repeat returns the latency of each call. Each caller makes at least one.
func repeat(callers int, duration time.Duration, call func(caller int)) []time.Duration {
	var running sync.WaitGroup
	latencies, end := make([][]time.Duration, callers), time.Now().Add(duration)
	for caller := range callers {
		running.Go(func() {
			for latencies[caller] == nil || time.Now().Before(end) {
				start := time.Now()
				call(caller)
				latencies[caller] = append(latencies[caller], time.Since(start))
			}
		})
	}
	running.Wait()
	return slices.Concat(latencies...)
}

func report(calls int, latencies []time.Duration, elapsed time.Duration) {
	slices.Sort(latencies)
	fmt.Printf("%s\n", must(json.Marshal(map[string]any{
		"calls":  calls,
		"rate":   float64(len(latencies)) / elapsed.Seconds(),
		"p50_ms": latencies[len(latencies)/2].Seconds() * 1000,
		"p99_ms": latencies[len(latencies)*99/100].Seconds() * 1000,
	})))
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
