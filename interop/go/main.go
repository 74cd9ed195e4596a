// franz-go behind the command line that drivers.py describes.
package main

import (
	"bufio"
	"context"
	"fmt"
	"log"
	"os"
	"strconv"
	"strings"

	"github.com/twmb/franz-go/pkg/kgo"
)

var codecs = map[string]kgo.CompressionCodec{
	"none":   kgo.NoCompression(),
	"gzip":   kgo.GzipCompression(),
	"snappy": kgo.SnappyCompression(),
	"lz4":    kgo.Lz4Compression(),
	"zstd":   kgo.ZstdCompression(),
}

func main() {
	brokers := kgo.SeedBrokers(strings.Split(os.Args[2], ",")...)
	if os.Args[1] == "produce" {
		produce(brokers, os.Args[3], os.Args[4])
		return
	}
	count, err := strconv.Atoi(os.Args[4])
	check(err)
	consume(brokers, os.Args[3], count)
}

func produce(brokers kgo.Opt, topic, codec string) {
	client, err := kgo.NewClient(brokers, kgo.ProducerBatchCompression(codecs[codec]))
	check(err)
	defer client.Close()
	headers := []kgo.RecordHeader{{Key: "codec", Value: []byte(codec)}}
	var records []*kgo.Record
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		key, value, _ := strings.Cut(lines.Text(), "\t")
		record := &kgo.Record{Topic: topic, Key: []byte(key), Headers: headers}
		if value != "" {
			record.Value = []byte(value)
		}
		records = append(records, record)
	}
	check(client.ProduceSync(context.Background(), records...).FirstErr())
}

func consume(brokers kgo.Opt, topic string, count int) {
	client, err := kgo.NewClient(brokers, kgo.ConsumerGroup(topic), kgo.ConsumeTopics(topic))
	check(err)
	defer client.Close()
	for count > 0 {
		fetches := client.PollRecords(context.Background(), count)
		check(fetches.Err())
		for _, record := range fetches.Records() {
			var headers []string
			for _, header := range record.Headers {
				headers = append(headers, header.Key+"="+string(header.Value))
			}
			if record.Value == nil {
				record.Value = []byte("NULL")
			}
			fmt.Printf("%d\t%d\t%d\t%s\t%s\t%s\n", record.Timestamp.UnixMilli(), record.Partition,
				record.Offset, strings.Join(headers, ","), record.Key, record.Value)
			count--
		}
	}
	check(client.CommitUncommittedOffsets(context.Background()))
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
