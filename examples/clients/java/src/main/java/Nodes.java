import io.grpc.Channel;
import io.grpc.Metadata;
import io.grpc.Status;
import io.grpc.StatusException;
import io.grpc.StatusRuntimeException;
import io.grpc.netty.shaded.io.grpc.netty.NettyChannelBuilder;
import java.util.List;
import java.util.concurrent.TimeUnit;

/**
 * The nodes of one cluster. Any node accepts every call. If a node fails, the next one is used. Must be used by one
 * thread.
 */
final class Nodes {
    /** For calls that are no streams. It is longer than a node looks for a leader (10 s). */
    static final int TIMEOUT_S = 15;
    /** Retries end after this time without a response. */
    private static final long PATIENCE_NS = TimeUnit.MINUTES.toNanos(2);
    private static final Metadata.Key<String> REASON = Metadata.Key.of("quorumlog-reason", Metadata.ASCII_STRING_MARSHALLER);

    interface Call<T> {
        T at(Channel node) throws InterruptedException, StatusException;
    }

    private final List<Channel> channels;
    private int current;
    private long respondedNs;

    Nodes(List<String> addresses) {
        channels = addresses.stream().map(Nodes::connect).toList();
    }

    private static Channel connect(String address) {
        return NettyChannelBuilder.forTarget(address)
                .usePlaintext()
                // The loss of a node that does not close its connections is detected within 15 s.
                .keepAliveTime(10, TimeUnit.SECONDS)
                .keepAliveTimeout(5, TimeUnit.SECONDS)
                .build();
    }

    /** Tries one node after the other until a call succeeds, or fails with an error that is not retryable. */
    <T> T call(Call<T> call) throws InterruptedException {
        noteResponse();
        while (true) {
            try {
                return call.at(channels.get(current));
            } catch (StatusException | StatusRuntimeException error) {
                Status status = Status.fromThrowable(error);
                Metadata trailers = Status.trailersFromThrowable(error);
                String reason = trailers == null ? null : trailers.get(REASON);
                if (!isRetryable(status, reason) || System.nanoTime() - respondedNs > PATIENCE_NS) {
                    throw status.asRuntimeException(trailers);
                }
                current = (current + 1) % channels.size();
                Thread.sleep(100);
            }
        }
    }

    /** A stream calls this with each response. */
    void noteResponse() {
        respondedNs = System.nanoTime();
    }

    private static boolean isRetryable(Status status, String reason) {
        return switch (status.getCode()) {
            case UNAVAILABLE, UNKNOWN, DEADLINE_EXCEEDED, CANCELLED -> true;
            case INTERNAL -> reason == null; // A proxy has cut the call off.
            // A proxy is starting.
            case UNIMPLEMENTED -> reason == null && String.valueOf(status.getDescription()).contains("404");
            default -> "OVERLOADED".equals(reason);
        };
    }
}
