import com.google.protobuf.ByteString;
import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.security.MessageDigest;
import java.security.NoSuchAlgorithmException;
import java.util.HexFormat;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicBoolean;
import quorumlog.v1.AppendEventsRequest;
import quorumlog.v1.Event;
import quorumlog.v1.EventServiceGrpc;
import quorumlog.v1.JoinGroupRequest;
import quorumlog.v1.Record;

/**
 * Appends each line of its input to a topic, and prints all records of the topic. It continues when nodes fail and leaders
 * change. Build it with {@code mvn package} and run it with
 * {@code java -cp 'target/classes:target/lib/*' Main HOST:PORT,HOST:PORT,... TOPIC [GROUP STORE]}.
 * With a group, it is also a member of that, and appends an event to the store for each of its records.
 */
public final class Main {
    public static void main(String[] arguments) throws Exception {
        if (arguments.length != 2 && arguments.length != 4) {
            System.err.println("usage: Main HOST:PORT,HOST:PORT,... TOPIC [GROUP STORE]");
            System.exit(2);
        }
        List<String> addresses = List.of(arguments[0].split(","));
        String topic = arguments[1];

        inBackground(() -> Follower.follow(new Nodes(addresses), topic, record -> System.out.printf(
                "%d %d %s%n", record.getPartition(), record.getOffset(), record.getValue().toStringUtf8())));
        if (arguments.length == 4) {
            var join = JoinGroupRequest.Join.newBuilder().setTopic(topic).setGroup(arguments[2]).build();
            inBackground(() -> recordEvents(addresses, join, arguments[3]));
        }

        Producer producer = new Producer(new Nodes(addresses));
        BufferedReader lines = new BufferedReader(new InputStreamReader(System.in));
        for (String line = lines.readLine(); line != null; line = lines.readLine()) {
            producer.append(topic, List.of(Record.newBuilder().setValue(ByteString.copyFromUtf8(line)).build()));
        }
    }

    private static void recordEvents(List<String> addresses, JoinGroupRequest.Join join, String store) throws InterruptedException {
        Nodes nodes = new Nodes(addresses);
        var stop = new AtomicBoolean();
        var left = new CompletableFuture<Void>();
        Runtime.getRuntime().addShutdownHook(new Thread(() -> {
            stop.set(true);
            left.join();
        }));
        try {
            Member.consume(new Nodes(addresses), join, record -> appendEvent(nodes, store, record), stop::get);
        } finally {
            left.complete(null);
        }
    }

    private static void appendEvent(Nodes nodes, String store, Record record) throws InterruptedException {
        String stream = "line-" + record.getPartition() + "-" + record.getOffset();
        Event.Builder event = Event.newBuilder()
                // A record that is delivered again gives the same id, so its event is stored once.
                .setId(md5(stream))
                .setType("received")
                .setData(ByteString.copyFromUtf8("{\"bytes\":" + record.getValue().size() + "}"));
        AppendEventsRequest request =
                AppendEventsRequest.newBuilder().setTopic(store).setStream(stream).setExpectedVersion(-1).addEvents(event).build();
        nodes.call(node -> EventServiceGrpc.newBlockingStub(node)
                .withDeadlineAfter(Nodes.TIMEOUT_S, TimeUnit.SECONDS)
                .appendEvents(request));
    }

    private static String md5(String text) {
        try {
            return HexFormat.of().formatHex(MessageDigest.getInstance("MD5").digest(text.getBytes()));
        } catch (NoSuchAlgorithmException error) {
            throw new IllegalStateException(error);
        }
    }

    private interface Work {
        void run() throws InterruptedException;
    }

    private static void inBackground(Work work) {
        Thread thread = new Thread(() -> {
            try {
                work.run();
            } catch (Exception error) {
                error.printStackTrace();
                System.exit(1);
            }
        });
        thread.setDaemon(true);
        thread.start();
    }
}
