// Appends each line of its input to a topic, and prints all records of the topic:
//
//	client HOST:PORT,HOST:PORT,... TOPIC [GROUP STORE]
//
// With a group, it is also a member of that, and appends an event to the store for each of its records.
// It continues when nodes fail and leaders change. Build it with ../build.sh go.
package main

import (
	"bufio"
	"context"
	"crypto/md5"
	"fmt"
	"log"
	"os"
	"os/signal"
	"strings"
	"syscall"

	"quorumlog/examples/client/quorumlogv1"
)

func main() {
	if len(os.Args) != 3 && len(os.Args) != 5 {
		log.Fatal("usage: client HOST:PORT,HOST:PORT,... TOPIC [GROUP STORE]")
	}
	addresses, topic := strings.Split(os.Args[1], ","), os.Args[2]
	ctx := context.Background()

	go func() {
		log.Fatal(Follow(ctx, connect(addresses), topic, func(record *quorumlogv1.Record) {
			fmt.Printf("%d %d %s\n", record.Partition, record.Offset, record.Value)
		}))
	}()

	if len(os.Args) == 5 {
		go recordEvents(ctx, addresses, topic, os.Args[3], os.Args[4])
	}

	producer := NewProducer(connect(addresses))
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		if _, err := producer.Append(ctx, topic, &quorumlogv1.Record{Value: lines.Bytes()}); err != nil {
			log.Fatal(err)
		}
	}
}

func recordEvents(ctx context.Context, addresses []string, topic, group, store string) {
	nodes := connect(addresses)
	join := &quorumlogv1.JoinGroupRequest_Join{Topic: topic, Group: group}
	untilSignal, cancel := signal.NotifyContext(ctx, os.Interrupt, syscall.SIGTERM)
	defer cancel()
	err := Consume(untilSignal, connect(addresses), join, func(record *quorumlogv1.Record) {
		stream := fmt.Sprintf("line-%d-%d", record.Partition, record.Offset)
		// A record that is delivered again gives the same id, so its event is stored once.
		id := fmt.Sprintf("%x", md5.Sum([]byte(stream)))
		event := &quorumlogv1.Event{Id: id, Type: "received", Data: fmt.Appendf(nil, `{"bytes":%d}`, len(record.Value))}
		if _, err := AppendEvents(ctx, nodes, store, stream, -1, event); err != nil {
			log.Fatal(err)
		}
	})
	if err != nil {
		log.Fatal(err)
	}
	os.Exit(0)
}

func connect(addresses []string) *Nodes {
	nodes, err := Connect(addresses)
	if err != nil {
		log.Fatal(err)
	}
	return nodes
}
