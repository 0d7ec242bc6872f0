import java.util.concurrent.TimeUnit;
import java.util.function.BooleanSupplier;
import quorumlog.v1.GroupServiceGrpc;
import quorumlog.v1.JoinGroupRequest;
import quorumlog.v1.JoinGroupResponse;
import quorumlog.v1.Record;

/**
 * Calls a handler with this member's share of the records, at least once. It sends heartbeats between records, so the join's
 * timeout must be longer than the handler takes for one. When {@code stop} is true, it finishes the present record and leaves
 * the group. An idle member notices that at the node's next heartbeat.
 */
final class Member {
    interface Handler {
        void handle(Record record) throws InterruptedException;
    }

    static void consume(Nodes nodes, JoinGroupRequest.Join join, Handler handler, BooleanSupplier stop) throws InterruptedException {
        nodes.call(node -> {
            if (stop.getAsBoolean()) {
                return null;
            }
            var stream = GroupServiceGrpc.newBlockingV2Stub(node).joinGroup();
            try {
                stream.write(JoinGroupRequest.newBuilder().setJoin(join).build());
                JoinGroupRequest.Builder finished = JoinGroupRequest.newBuilder();
                for (JoinGroupResponse response = stream.read(); response != null; response = stream.read()) {
                    if (finished.getStop()) {
                        continue; // until the status, which confirms the commit
                    }
                    long sentNs = System.nanoTime();
                    for (int index = 0; index < response.getRecordsCount() && !stop.getAsBoolean(); index++) {
                        handler.handle(response.getRecords(index));
                        finished.setAckThrough(response.getFirstId() + index);
                        if (System.nanoTime() - sentNs > TimeUnit.SECONDS.toNanos(1)) {
                            stream.write(finished.build());
                            sentNs = System.nanoTime();
                        }
                    }
                    nodes.noteResponse();
                    stream.write(finished.setStop(stop.getAsBoolean()).build());
                    if (finished.getStop()) {
                        stream.halfClose();
                    }
                }
                return null;
            } finally {
                stream.cancel("the member has ended", null);
            }
        });
    }
}
