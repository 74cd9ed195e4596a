// Each anomaly must fail, and must pass once its last response is corrected.

package main

import (
	"testing"

	"github.com/anishathalye/porcupine"
)

func TestAnomalies(t *testing.T) {
	// Transactions at the same time are concurrent.
	at := func(time int64, request, response string) transaction {
		return transaction{CallNs: 2 * time, ReturnNs: 2*time + 1, Request: request, Response: response}
	}
	anomaly := func(name, corrected string, history ...transaction) {
		if result := check(history); result != porcupine.Illegal {
			t.Errorf("%s: %s", name, result)
		}
		history[len(history)-1].Response = corrected
		if result := check(history); result != porcupine.Ok {
			t.Errorf("%s, corrected: %s", name, result)
		}
	}
	anomaly("lost update", "1; ok",
		at(0, "get a x; put a x 1", "none; ok"), at(0, "get a x; put a x 2", "none; ok"))
	anomaly("write skew", "1; ok",
		at(0, "get a x; put b x 1", "none; ok"), at(0, "get b x; put a x 2", "none; ok"))
	anomaly("phantom", "[x=1]; ok",
		at(0, "scan a x z; put a x 1", "[]; ok"), at(0, "scan a x z; put a y 2", "[]; ok"))
	anomaly("stale read", "1", at(0, "put a x 1", "ok"), at(1, "get a x", "none"))
	anomaly("aborted read", "none", at(0, "put a x 1", "retry:"), at(1, "get a x", "1"))
	anomaly("partial commit", "none; none",
		at(0, "put a x 1; put b x 2", "unknown:"), at(1, "get a x; get b x", "1; none"))
	anomaly("double commit", "none",
		at(0, "put a x 1", "unknown:"), at(1, "clear a x z", "1"), at(2, "get a x", "1"))
}
