// Measures compare-and-swap on one system, each caller on its own key, and prints the figures as JSON.
package main

import (
	"crypto/rand"
	"encoding/json"
	"flag"
	"fmt"
	"log"
	"slices"
	"sync"
	"time"
)

const valueBytes = 100

func main() {
	system := flag.String("system", "", "millrace, millrace-id or etcd")
	address := flag.String("address", "", "HOST:PORT")
	callers := flag.Int("callers", 1, "concurrent calls, on one connection")
	duration := flag.Duration("duration", time.Second, "the measured time, after a fifth as much of warm-up")
	flag.Parse()

	swap := connect(*system, *address)
	keys := make([]key, *callers)
	for index := range keys {
		keys[index].name = []byte(rand.Text())
	}
	warmUp := measure(swap, keys, *duration/5)
	start := time.Now()
	latencies := measure(swap, keys, *duration)
	seconds := time.Since(start).Seconds()
	if swap(keys[0].name, []byte("stale"), []byte("wrong")) {
		log.Fatal("a swap with a stale value succeeded")
	}
	slices.Sort(latencies)
	fmt.Printf("%s\n", must(json.Marshal(map[string]any{
		"calls":  len(warmUp) + len(latencies),
		"rate":   float64(len(latencies)) / seconds,
		"p50_ms": latencies[len(latencies)/2].Seconds() * 1000,
		"p99_ms": latencies[len(latencies)*99/100].Seconds() * 1000,
	})))
}

type key struct {
	name, value []byte
	swaps       int
}

// measure returns the latency of each call. Each caller makes at least one.
func measure(swap swapper, keys []key, duration time.Duration) []time.Duration {
	var callers sync.WaitGroup
	latencies, end := make([][]time.Duration, len(keys)), time.Now().Add(duration)
	for index := range keys {
		callers.Go(func() {
			for own := &keys[index]; latencies[index] == nil || time.Now().Before(end); own.swaps++ {
				next, start := fmt.Appendf(nil, "%0*d", valueBytes, own.swaps), time.Now()
				if !swap(own.name, own.value, next) {
					log.Fatal("a swap with the current value failed")
				}
				own.value, latencies[index] = next, append(latencies[index], time.Since(start))
			}
		})
	}
	callers.Wait()
	return slices.Concat(latencies...)
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
