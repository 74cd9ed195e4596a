// Checks that a history of table transactions is strictly serializable, and that spoiled copies are not.
//
// Usage: go run . HISTORY.jsonl
package main

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"log"
	"os"

	"github.com/anishathalye/porcupine"
)

func main() {
	log.SetFlags(0)
	if len(os.Args) != 2 {
		log.Fatal("usage: go run . HISTORY.jsonl")
	}
	rounds, err := readRounds(os.Args[1])
	if err != nil {
		log.Fatal(err)
	}
	counts := map[outcome]int{}
	for _, round := range rounds {
		if result := check(round); result != porcupine.Ok {
			log.Printf("round %d: %s", round[0].Round, result)
			visualize(round, os.Args[1]+".html")
			os.Exit(1)
		}
		for _, t := range round {
			counts[t.outcome()]++
		}
	}
	fmt.Printf("%d rounds, %d committed, %d failed, %d unknown: Ok\n",
		len(rounds), counts[committed], counts[failed], counts[unknown])
	checkSpoiled(rounds, "stale read", staleRead)
	checkSpoiled(rounds, "aborted read", abortedRead)
	checkSpoiled(rounds, "lost write", lostWrite)
}

// Rounds are consecutive and share no keys, so each is checked alone.
func readRounds(path string) (rounds [][]transaction, err error) {
	data, err := os.ReadFile(path)
	if err != nil {
		return nil, err
	}
	for decoder := json.NewDecoder(bytes.NewReader(data)); ; {
		var t transaction
		if err := decoder.Decode(&t); err == io.EOF {
			return rounds, nil
		} else if err != nil {
			return nil, err
		}
		if len(rounds) == 0 || rounds[len(rounds)-1][0].Round != t.Round {
			rounds = append(rounds, nil)
		}
		rounds[len(rounds)-1] = append(rounds[len(rounds)-1], t)
	}
}

func checkSpoiled(rounds [][]transaction, name string, spoil func([]transaction, overwrite)) {
	count := 0
	for _, round := range rounds {
		if at, found := findOverwrite(round); found {
			spoiled := append([]transaction(nil), round...)
			spoil(spoiled, at)
			if result := check(spoiled); result != porcupine.Illegal {
				log.Fatalf("round %d spoiled by one %s: %s", round[0].Round, name, result)
			}
			count++
		}
	}
	if count == 0 {
		log.Fatal("the history is too short to spoil")
	}
	fmt.Printf("%d rounds spoiled by one %s: all Illegal\n", count, name)
}

func visualize(round []transaction, path string) {
	_, info := porcupine.CheckOperationsVerbose(model, operations(round), searchTimeout)
	if err := porcupine.VisualizePath(model, info, path); err != nil {
		log.Fatal(err)
	}
	log.Print("see ", path)
}
