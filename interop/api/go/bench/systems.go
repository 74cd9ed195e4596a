// Both systems are called through their generated stubs, with the same connection options.

package main

import (
	"context"
	"crypto/rand"
	"log"

	etcd "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	pb "millrace/millracev1"
)

const table = "swaps"

// swapper writes next if the key has the value old, and says whether it did. A nil old has no condition.
type swapper func(key, old, next []byte) bool

func dial(address string) *grpc.ClientConn {
	return must(grpc.NewClient(address, grpc.WithTransportCredentials(insecure.NewCredentials())))
}

func connect(system, address string) swapper {
	connection := dial(address)
	switch system {
	case "millrace":
		return onMillrace(pb.NewMillraceClient(connection), func() string { return "" })
	case "millrace-id":
		return onMillrace(pb.NewMillraceClient(connection), rand.Text)
	case "etcd":
		return onEtcd(etcd.NewKVClient(connection))
	}
	log.Fatalf("unknown system %q", system)
	return nil
}

func onMillrace(client pb.MillraceClient, newID func() string) swapper {
	must(client.CreateStream(context.Background(), &pb.CreateStreamRequest{Name: table, IsTable: true}))
	return func(key, old, next []byte) bool {
		request := &pb.TransactRequest{RequestId: newID()}
		request.Writes = []*pb.Write{{Table: table, Key: key, Value: next}}
		if old != nil {
			request.Conditions = []*pb.Condition{{Table: table, Key: key, Equals: old}}
		}
		return must(client.Transact(context.Background(), request)).Committed
	}
}

func onEtcd(client etcd.KVClient) swapper {
	return func(key, old, next []byte) bool {
		return must(client.Txn(context.Background(), etcdSwap(key, old, next))).Succeeded
	}
}

func etcdSwap(key, old, next []byte) *etcd.TxnRequest {
	put := &etcd.RequestOp_RequestPut{RequestPut: &etcd.PutRequest{Key: key, Value: next}}
	request := &etcd.TxnRequest{Success: []*etcd.RequestOp{{Request: put}}}
	if old != nil {
		request.Compare = []*etcd.Compare{{
			Key:         key,
			Target:      etcd.Compare_VALUE,
			Result:      etcd.Compare_EQUAL,
			TargetUnion: &etcd.Compare_Value{Value: old},
		}}
	}
	return request
}
