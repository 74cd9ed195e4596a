package main

import (
	"context"
	"crypto/rand"
	"database/sql"
	"log"
	"strconv"
	"time"

	_ "github.com/lib/pq"
	etcd "go.etcd.io/etcd/api/v3/etcdserverpb"

	pb "millrace/millracev1"
)

const counters = "counters"

// counter is a new row that starts at 0.
type counter struct {
	increment func(caller int)
	value     func() int
}

func measureCounter(c counter, callers int, duration time.Duration) {
	adds := measure(callers, duration, c.increment)
	if value := c.value(); value != adds {
		log.Fatalf("the counter is %d after %d adds", value, adds)
	}
}

func newCounter(system string, addresses []string, callers int) counter {
	switch system {
	case "millrace":
		return millraceCounter(addresses, func() string { return "" })
	case "millrace-id":
		return millraceCounter(addresses, rand.Text)
	case "etcd":
		return etcdCounter(etcdLeader(addresses), callers)
	case "postgres":
		return postgresCounter(addresses[0], callers)
	}
	log.Fatalf("unknown system %q", system)
	return counter{}
}

// millraceCounter spreads the callers evenly over the addresses.
func millraceCounter(addresses []string, newID func() string) counter {
	ctx, key := context.Background(), []byte(rand.Text())
	var nodes []pb.MillraceClient
	for _, address := range addresses {
		nodes = append(nodes, pb.NewMillraceClient(dial(address)))
	}
	must(nodes[0].CreateStream(ctx, &pb.CreateStreamRequest{Name: counters, IsTable: true}))
	writes := []*pb.Write{{Table: counters, Key: key, Add: new(int64(1))}}
	return counter{
		increment: func(caller int) {
			must(nodes[caller%len(nodes)].Transact(ctx, &pb.TransactRequest{RequestId: newID(), Writes: writes}))
		},
		value: func() int {
			read := must(nodes[0].Read(ctx, &pb.ReadRequest{Reads: []*pb.Query{{Table: counters, Key: key}}}))
			return decimal(read.Results[0].Rows[0].Value)
		},
	}
}

// etcdCounter takes one round trip for each attempt, because a failed swap returns the current value.
func etcdCounter(client etcd.KVClient, callers int) counter {
	ctx, key := context.Background(), []byte(rand.Text())
	must(client.Put(ctx, &etcd.PutRequest{Key: key, Value: []byte("0")}))
	get, lastSeen := &etcd.RangeRequest{Key: key}, make([]int, callers)
	return counter{
		increment: func(caller int) {
			for seen := &lastSeen[caller]; ; {
				request := etcdSwap(key, []byte(strconv.Itoa(*seen)), []byte(strconv.Itoa(*seen+1)))
				request.Failure = []*etcd.RequestOp{{Request: &etcd.RequestOp_RequestRange{RequestRange: get}}}
				response := must(client.Txn(ctx, request))
				if response.Succeeded {
					*seen++
					return
				}
				*seen = decimal(response.Responses[0].GetResponseRange().Kvs[0].Value)
			}
		},
		value: func() int { return decimal(must(client.Range(ctx, get)).Kvs[0].Value) },
	}
}

// etcdLeader connects to the leader, since another member would forward each write.
func etcdLeader(addresses []string) etcd.KVClient {
	for _, address := range addresses {
		connection := dial(address)
		status := must(etcd.NewMaintenanceClient(connection).Status(context.Background(), &etcd.StatusRequest{}))
		if status.Leader == status.Header.MemberId {
			return etcd.NewKVClient(connection)
		}
	}
	log.Fatalf("none of %v is the leader", addresses)
	return nil
}

// postgresCounter gives each caller a connection with a prepared statement. Like the others, it has no TLS.
func postgresCounter(url string, callers int) counter {
	ctx, db := context.Background(), must(sql.Open("postgres", url+"?sslmode=disable"))
	name := "counter_" + rand.Text()
	must(db.Exec("CREATE TABLE " + name + " (id int PRIMARY KEY, n bigint)"))
	must(db.Exec("INSERT INTO " + name + " VALUES (1, 0)"))
	updates := make([]*sql.Stmt, callers)
	for caller := range updates {
		updates[caller] = must(must(db.Conn(ctx)).PrepareContext(ctx, "UPDATE "+name+" SET n = n + 1 WHERE id = 1"))
	}
	return counter{
		increment: func(caller int) { must(updates[caller].Exec()) },
		value: func() (n int) {
			err := db.QueryRow("SELECT n FROM " + name).Scan(&n)
			return must(n, err)
		},
	}
}

func decimal(value []byte) int {
	return must(strconv.Atoi(string(value)))
}
