import java.util.function.Consumer;
import quorumlog.v1.ReadRequest;
import quorumlog.v1.Record;
import quorumlog.v1.RecordsGrpc;

/** Calls a function with every record of a topic, from the first one on. Does not end. */
final class Follower {
    static void follow(Nodes nodes, String topic, Consumer<Record> handle) throws InterruptedException {
        ReadRequest.Builder request = ReadRequest.newBuilder().setTopic(topic).setFollow(true);
        nodes.call(node -> {
            RecordsGrpc.newBlockingStub(node).read(request.build()).forEachRemaining(response -> {
                response.getRecordsList().forEach(handle);
                request.putAllNextOffsets(response.getNextOffsetsMap()).setTopicId(response.getTopicId());
                nodes.noteResponse();
            });
            return null;
        });
    }
}
