// The sequential model. All tables are one object and a transaction is one operation on it, so a
// linearizable history is strictly serializable. The checker sees no Millrace versions.

package main

import (
	"math"
	"reflect"
	"sort"
	"strconv"
	"strings"
	"time"

	"github.com/anishathalye/porcupine"
)

const searchTimeout = 2 * time.Minute

// A request to `millrace-examples tables`, and its response.
type transaction struct {
	Round    int
	CallNs   int64 `json:"call_ns"`
	ReturnNs int64 `json:"return_ns"`
	Request  string
	Response string
}

type outcome int

const (
	committed outcome = iota
	failed
	unknown
)

type row struct{ table, key string }

type state map[row]string

var model = porcupine.Model{
	Init: func() any { return state{} },
	Step: func(before, request, response any) (bool, any) {
		after := state{}
		for at, value := range before.(state) {
			after[at] = value
		}
		var results []string
		for _, step := range steps(request.(string)) {
			results = append(results, after.execute(strings.Fields(step)))
		}
		return response == nil || response == strings.Join(results, "; "), after
	},
	Equal: reflect.DeepEqual,
}

func check(history []transaction) porcupine.CheckResult {
	return porcupine.CheckOperationsTimeout(model, operations(history), searchTimeout)
}

func operations(history []transaction) (all []porcupine.Operation) {
	for index, t := range history {
		operation := porcupine.Operation{ClientId: index, Input: t.Request, Call: t.CallNs}
		switch t.outcome() {
		case committed:
			operation.Output, operation.Return = t.Response, t.ReturnNs
		case unknown:
			// It may take effect at any later time. After everything else is the same as never.
			operation.Return = math.MaxInt64
		case failed:
			continue
		}
		all = append(all, operation)
	}
	return all
}

func (t transaction) outcome() outcome {
	switch {
	case strings.HasPrefix(t.Response, "retry:"):
		return failed
	case strings.HasPrefix(t.Response, "unknown:"):
		return unknown
	}
	return committed
}

func steps(text string) []string {
	return strings.Split(text, "; ")
}

func (s state) execute(words []string) string {
	verb, at := words[0], row{words[1], words[2]}
	switch verb {
	case "get":
		if value, found := s[at]; found {
			return value
		}
		return "none"
	case "put":
		s[at] = words[3]
		return "ok"
	case "delete":
		delete(s, at)
		return "ok"
	case "clear":
		rows := s.between(at, words[3])
		for _, at := range rows {
			delete(s, at)
		}
		return strconv.Itoa(len(rows))
	case "scan", "first", "last":
		var shown []string
		rows := s.between(at, words[3])
		for index, at := range rows {
			if verb == "scan" || verb == "first" && index == 0 || verb == "last" && index == len(rows)-1 {
				shown = append(shown, at.key+"="+s[at])
			}
		}
		return "[" + strings.Join(shown, " ") + "]"
	}
	panic("unknown verb " + verb)
}

func (s state) between(begin row, end string) (rows []row) {
	for at := range s {
		if at.table == begin.table && begin.key <= at.key && at.key < end {
			rows = append(rows, at)
		}
	}
	sort.Slice(rows, func(i, j int) bool { return rows[i].key < rows[j].key })
	return rows
}
