import java.util.concurrent.TimeUnit;
import quorumlog.v1.GroupServiceGrpc;
import quorumlog.v1.JoinGroupRequest;
import quorumlog.v1.JoinGroupResponse;
import quorumlog.v1.Record;

/**
 * Calls a handler with this member's share of the records, at least once. Does not end. It sends heartbeats between records,
 * so the join's timeout must be longer than the handler takes for one.
 */
final class Member {
    interface Handler {
        void handle(Record record) throws InterruptedException;
    }

    static void consume(Nodes nodes, JoinGroupRequest.Join join, Handler handler) throws InterruptedException {
        nodes.call(node -> {
            var stream = GroupServiceGrpc.newBlockingV2Stub(node).joinGroup();
            try {
                stream.write(JoinGroupRequest.newBuilder().setJoin(join).build());
                JoinGroupRequest.Builder finished = JoinGroupRequest.newBuilder();
                for (JoinGroupResponse response = stream.read(); response != null; response = stream.read()) {
                    long sentNs = System.nanoTime();
                    for (int index = 0; index < response.getRecordsCount(); index++) {
                        handler.handle(response.getRecords(index));
                        finished.setAckThrough(response.getFirstId() + index);
                        if (System.nanoTime() - sentNs > TimeUnit.SECONDS.toNanos(1)) {
                            stream.write(finished.build());
                            sentNs = System.nanoTime();
                        }
                    }
                    nodes.noteResponse();
                    stream.write(finished.build());
                }
                return null;
            } finally {
                stream.cancel("the member has ended", null);
            }
        });
    }
}
