// Replaces main.go of examples/clients/go: `client HOST:PORT TOPIC GROUP COUNT` prints the seconds from a member's first
// record to its last one.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"strconv"
	"time"

	"quorumlog/examples/client/quorumlogv1"
)

func main() {
	nodes, err := Connect(os.Args[1:2])
	if err != nil {
		log.Fatal(err)
	}
	count, err := strconv.ParseUint(os.Args[4], 10, 64)
	if err != nil {
		log.Fatal(err)
	}
	var began time.Time
	join := &quorumlogv1.JoinGroupRequest_Join{Topic: os.Args[2], Group: os.Args[3], Window: 10000}
	log.Fatal(Consume(context.Background(), nodes, join, func(record *quorumlogv1.Record) {
		switch record.Offset {
		case 0:
			began = time.Now()
		case count - 1:
			fmt.Println(time.Since(began).Seconds())
			os.Exit(0)
		}
	}))
}
