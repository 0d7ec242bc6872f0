import io.grpc.Channel;
import io.grpc.Status;
import io.grpc.StatusRuntimeException;
import java.util.List;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicInteger;
import quorumlog.v1.AppendRequest;
import quorumlog.v1.NewProducerRequest;
import quorumlog.v1.Position;
import quorumlog.v1.Record;
import quorumlog.v1.RecordsGrpc;
import quorumlog.v1.RecordsGrpc.RecordsBlockingStub;

/** Appends each record exactly once, even if it has to repeat a request. Must be used by one thread. */
final class Producer {
    private final Nodes nodes;
    private long id;
    private int number;

    Producer(Nodes nodes) {
        this.nodes = nodes;
    }

    /** Returns the partition and the offset of each record. */
    List<Position> append(String topic, List<Record> records) throws InterruptedException {
        while (true) {
            if (id == 0) {
                id = nodes.call(node -> withTimeout(node).newProducer(NewProducerRequest.getDefaultInstance()))
                        .getProducerId();
                number = 0;
            }
            number++;
            AppendRequest request = AppendRequest.newBuilder()
                    .setTopic(topic)
                    .addAllRecords(records)
                    .setProducerId(id)
                    .setRequestNumber(number)
                    .build();
            AtomicInteger attempts = new AtomicInteger();
            try {
                return nodes.call(node -> {
                    attempts.incrementAndGet();
                    return withTimeout(node).append(request);
                }).getPositionsList();
            } catch (StatusRuntimeException error) {
                if (error.getStatus().getCode() != Status.Code.ABORTED) {
                    throw error;
                }
                // PRODUCER_FORGOTTEN: the records of this producer were deleted, and the partition no longer knows its
                // requests.
                id = 0;
                if (attempts.get() > 1) {
                    throw error; // An earlier attempt may have succeeded.
                }
            }
        }
    }

    private static RecordsBlockingStub withTimeout(Channel node) {
        return RecordsGrpc.newBlockingStub(node).withDeadlineAfter(Nodes.TIMEOUT_S, TimeUnit.SECONDS);
    }
}
