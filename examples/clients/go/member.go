package main

import (
	"context"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"

	"quorumlog/examples/client/quorumlogv1"
)

// Consume calls handle with this member's share of the records, at least once, until ctx has ended.
func Consume(ctx context.Context, nodes *Nodes, join *quorumlogv1.JoinGroupRequest_Join, handle func(*quorumlogv1.Record)) error {
	return nodes.try(ctx, func(node *grpc.ClientConn) error {
		stream, err := quorumlogv1.NewGroupServiceClient(node).JoinGroup(ctx)
		if err != nil {
			return err
		}
		var finished atomic.Uint64
		due := make(chan struct{}, 1)
		go func() {
			// After a failure of Send, Recv has the error.
			for request := (&quorumlogv1.JoinGroupRequest{Join: join}); stream.Send(request) == nil; {
				select {
				case <-due:
				case <-time.After(time.Second): // as a heartbeat
				}
				request = &quorumlogv1.JoinGroupRequest{AckThrough: finished.Load()}
			}
		}()
		for {
			response, err := stream.Recv()
			if err != nil {
				return err
			}
			for index, record := range response.Records {
				handle(record)
				finished.Store(response.FirstId + uint64(index))
			}
			nodes.respondedAt = time.Now()
			if len(due) == 0 {
				due <- struct{}{}
			}
		}
	})
}
