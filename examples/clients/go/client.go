package main

import (
	"context"
	"maps"
	"strings"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/status"

	"quorumlog/examples/client/quorumlogv1"
)

// Longer than a node looks for a leader (10 s).
const timeout = 15 * time.Second

// Retries end after this time without a response.
const patience = 2 * time.Minute

// Nodes are the nodes of one cluster. Any node accepts every call. If a node fails, the next one is used.
// It must be used by one goroutine.
type Nodes struct {
	connections []*grpc.ClientConn
	current     int
	// A stream sets this with each response.
	respondedAt time.Time
}

func Connect(addresses []string) (*Nodes, error) {
	nodes := &Nodes{}
	for _, address := range addresses {
		connection, err := grpc.NewClient(address,
			grpc.WithTransportCredentials(insecure.NewCredentials()),
			// The loss of a node that does not close its connections is detected within 15 s.
			grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: 10 * time.Second, Timeout: 5 * time.Second}))
		if err != nil {
			return nil, err
		}
		nodes.connections = append(nodes.connections, connection)
	}
	return nodes, nil
}

// try uses one node after the other until a call succeeds, an error is not retryable, or ctx has ended.
func (n *Nodes) try(ctx context.Context, call func(*grpc.ClientConn) error) error {
	n.respondedAt = time.Now()
	for {
		err := call(n.connections[n.current])
		if err == nil || ctx.Err() != nil || !isRetryable(err) || time.Since(n.respondedAt) > patience {
			return err
		}
		n.current = (n.current + 1) % len(n.connections)
		time.Sleep(100 * time.Millisecond)
	}
}

func isRetryable(err error) bool {
	failure, isStatus := status.FromError(err)
	reason := ""
	for _, detail := range failure.Details() {
		if info, ok := detail.(*errdetails.ErrorInfo); ok {
			reason = info.Reason
		}
	}
	switch failure.Code() {
	case codes.Unavailable, codes.Unknown, codes.DeadlineExceeded, codes.Canceled:
		return isStatus
	case codes.Internal:
		return reason == "" // A proxy has cut the call off.
	case codes.Unimplemented:
		return reason == "" && strings.Contains(failure.Message(), "404") // A proxy is starting.
	}
	return reason == "OVERLOADED"
}

// Producer appends each record exactly once, even if it has to repeat a request. It must be used by one goroutine.
type Producer struct {
	nodes  *Nodes
	id     uint64
	number uint32
}

func NewProducer(nodes *Nodes) *Producer {
	return &Producer{nodes: nodes}
}

// Append returns the partition and the offset of each record.
func (p *Producer) Append(ctx context.Context, topic string, records ...*quorumlogv1.Record) ([]*quorumlogv1.Position, error) {
	for {
		if p.id == 0 {
			if err := p.begin(ctx); err != nil {
				return nil, err
			}
		}
		p.number++
		request := &quorumlogv1.AppendRequest{Topic: topic, Records: records, ProducerId: p.id, RequestNumber: p.number}
		attempts := 0
		var response *quorumlogv1.AppendResponse
		err := p.nodes.try(ctx, func(node *grpc.ClientConn) (err error) {
			ctx, cancel := context.WithTimeout(ctx, timeout)
			defer cancel()
			attempts++
			response, err = quorumlogv1.NewRecordsClient(node).Append(ctx, request)
			return err
		})
		if status.Code(err) != codes.Aborted {
			return response.GetPositions(), err
		}
		// PRODUCER_FORGOTTEN: the records of this producer were deleted, and the partition no longer knows its requests.
		p.id = 0
		if attempts > 1 {
			return nil, err // An earlier attempt may have succeeded.
		}
	}
}

// begin gets a new producer id. Its requests are numbered from 1.
func (p *Producer) begin(ctx context.Context) error {
	return p.nodes.try(ctx, func(node *grpc.ClientConn) error {
		ctx, cancel := context.WithTimeout(ctx, timeout)
		defer cancel()
		response, err := quorumlogv1.NewRecordsClient(node).NewProducer(ctx, &quorumlogv1.NewProducerRequest{})
		p.id, p.number = response.GetProducerId(), 0
		return err
	})
}

// Follow calls handle with every record of the topic, from the first one on, until ctx has ended.
func Follow(ctx context.Context, nodes *Nodes, topic string, handle func(*quorumlogv1.Record)) error {
	request := &quorumlogv1.ReadRequest{Topic: topic, NextOffsets: map[uint32]uint64{}, Follow: true}
	return nodes.try(ctx, func(node *grpc.ClientConn) error {
		stream, err := quorumlogv1.NewRecordsClient(node).Read(ctx, request)
		if err != nil {
			return err
		}
		for {
			response, err := stream.Recv()
			if err != nil {
				return err
			}
			for _, record := range response.Records {
				handle(record)
			}
			maps.Copy(request.NextOffsets, response.NextOffsets)
			request.TopicId = response.TopicId
			nodes.respondedAt = time.Now()
		}
	})
}

// AppendEvents appends events to a stream that has the expected version, and returns its new one. The ids of the events make
// retries safe.
func AppendEvents(ctx context.Context, nodes *Nodes, store, stream string, expected int64, events ...*quorumlogv1.Event) (int64, error) {
	request := &quorumlogv1.AppendEventsRequest{Topic: store, Stream: stream, ExpectedVersion: &expected, Events: events}
	var response *quorumlogv1.AppendEventsResponse
	err := nodes.try(ctx, func(node *grpc.ClientConn) (err error) {
		ctx, cancel := context.WithTimeout(ctx, timeout)
		defer cancel()
		response, err = quorumlogv1.NewEventServiceClient(node).AppendEvents(ctx, request)
		return err
	})
	return response.GetVersion(), err
}
