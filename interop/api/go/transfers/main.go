// Transfers with the Go client. The arguments are addresses; see ../../transfers.py for the input.
package main

import (
	"bufio"
	"context"
	"fmt"
	"log"
	"os"
	"strconv"
	"strings"

	"millrace"
	pb "millrace/millracev1"
)

const table, journal = "accounts", "journal"

func main() {
	client := must(millrace.NewClient(millrace.Options{Addresses: os.Args[1:]}))
	defer client.Close()
	var rows []*pb.Row
	for input := bufio.NewScanner(os.Stdin); input.Scan(); {
		switch words := strings.Fields(input.Text()); words[0] {
		case "read":
			rows = read(client, words[1], words[2])
		case "transact":
			transact(client, words[1], must(strconv.Atoi(words[2])), rows)
		case "run":
			run(client, words[1], must(strconv.Atoi(words[2])), words[3:])
		default:
			log.Fatal("unknown request ", words)
		}
	}
}

func read(client *millrace.Client, source, target string) []*pb.Row {
	reads := []*pb.Query{{Table: table, Key: []byte(source)}, {Table: table, Key: []byte(target)}}
	response := must(client.Read(context.Background(), &pb.ReadRequest{Reads: reads}))
	rows := append(response.Results[0].Rows, response.Results[1].Rows...)
	fmt.Printf("%d %s %s\n", response.Version, rows[0].Value, rows[1].Value)
	return rows
}

func transact(client *millrace.Client, id string, amount int, rows []*pb.Row) {
	request := &pb.TransactRequest{RequestId: id, Appends: []*pb.Event{{Stream: journal, Value: []byte(id)}}}
	for index, change := range []int{-amount, amount} {
		key, value := rows[index].Key, rows[index].Value
		request.Conditions = append(request.Conditions, &pb.Condition{Table: table, Key: key, Equals: value})
		request.Reads = append(request.Reads, &pb.Query{Table: table, Key: key})
		write := &pb.Write{Table: table, Key: key, Value: changed(value, change, id)}
		request.Writes = append(request.Writes, write)
	}
	response := must(client.Transact(context.Background(), request))
	fmt.Println(response.Committed, response.Version, response.IsRepeat)
}

func run(client *millrace.Client, id string, amount int, keys []string) {
	var values [2][]byte
	err := client.Run(context.Background(), func(tx *millrace.Tx) (err error) {
		for index, change := range []int{-amount, amount} {
			key := []byte(keys[index])
			if values[index], _, err = tx.Get(table, key); err != nil {
				return err
			}
			tx.Put(table, key, changed(values[index], change, id))
		}
		tx.Append(&pb.Event{Stream: journal, Value: []byte(id)})
		return nil
	})
	if err != nil {
		log.Fatal(err)
	}
	fmt.Printf("%s %s\n", values[0], values[1])
}

func changed(value []byte, change int, id string) []byte {
	balance, _, _ := strings.Cut(string(value), ":")
	return fmt.Appendf(nil, "%d:%s", must(strconv.Atoi(balance))+change, id)
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
