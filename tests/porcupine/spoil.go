// Small changes that make a history illegal. They rely on every put having its own value.

package main

import "strings"

// Indexes of three transactions: the reader gets a row from the writer, and returns before the overwriter
// is called.
type overwrite struct {
	writer, reader, overwriter int
	row                        string
}

// Moves the reader after the overwriter. The history stays serializable, but not strictly.
func staleRead(history []transaction, at overwrite) {
	after := history[at.overwriter].ReturnNs
	history[at.reader].CallNs, history[at.reader].ReturnNs = after+1, after+2
}

// Reports the writer as failed.
func abortedRead(history []transaction, at overwrite) {
	history[at.writer].Response = "retry: spoiled"
}

// Gives the writer one more acknowledged put, which the reader then misses.
func lostWrite(history []transaction, at overwrite) {
	history[at.writer].Request += "; put " + at.row + " lost"
	history[at.writer].Response += "; ok"
}

func findOverwrite(history []transaction) (overwrite, bool) {
	for reader, t := range history {
		verb, row, _ := strings.Cut(steps(t.Request)[0], " ")
		if verb != "get" || t.outcome() != committed {
			continue
		}
		writer := findCommitted(history, "put "+row+" "+steps(t.Response)[0]+";", 0)
		overwriter := findCommitted(history, "put "+row+" ", t.ReturnNs)
		if writer >= 0 && overwriter >= 0 {
			return overwrite{writer, reader, overwriter, row}, true
		}
	}
	return overwrite{}, false
}

func findCommitted(history []transaction, text string, calledAfterNs int64) int {
	for index, t := range history {
		if t.outcome() == committed && t.CallNs > calledAfterNs && strings.Contains(t.Request+";", text) {
			return index
		}
	}
	return -1
}
