package main

import (
	"context"
	"io"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"

	"quorumlog/examples/client/quorumlogv1"
)

// Consume calls handle with this member's share of the records, at least once. When ctx ends, it finishes the present
// record and leaves the group.
func Consume(ctx context.Context, nodes *Nodes, join *quorumlogv1.JoinGroupRequest_Join, handle func(*quorumlogv1.Record)) error {
	return nodes.try(ctx, func(node *grpc.ClientConn) error {
		stream, err := quorumlogv1.NewGroupServiceClient(node).JoinGroup(context.WithoutCancel(ctx))
		if err != nil {
			return err
		}
		var finished atomic.Uint64
		var handling sync.Mutex
		due := make(chan struct{}, 1)
		go func() {
			// After a failure of Send, Recv has the error.
			for request := (&quorumlogv1.JoinGroupRequest{Join: join}); stream.Send(request) == nil; {
				if request.Stop {
					stream.CloseSend()
					return
				}
				select {
				case <-due:
				case <-time.After(time.Second): // as a heartbeat
				}
				// Until the handler has returned, the heartbeats must continue.
				stop := ctx.Err() != nil && handling.TryLock()
				if stop {
					handling.Unlock()
				}
				request = &quorumlogv1.JoinGroupRequest{AckThrough: finished.Load(), Stop: stop}
			}
		}()
		for {
			response, err := stream.Recv()
			if err == io.EOF {
				return nil
			}
			if err != nil {
				return err
			}
			handling.Lock()
			for index, record := range response.Records {
				if ctx.Err() != nil {
					break
				}
				handle(record)
				finished.Store(response.FirstId + uint64(index))
			}
			handling.Unlock()
			nodes.respondedAt = time.Now()
			if len(due) == 0 {
				due <- struct{}{}
			}
		}
	})
}
