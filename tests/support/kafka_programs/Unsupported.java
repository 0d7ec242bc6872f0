import java.time.Duration;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.consumer.KafkaShareConsumer;
import org.apache.kafka.common.KafkaException;
import org.apache.kafka.common.serialization.StringDeserializer;

/** Tries a feature, and prints the exception with its causes. Arguments: servers, feature. */
public class Unsupported {
  // A share consumer throws only when a poll has ended, so one long poll would delay the error.
  private static final Duration WAIT = Duration.ofMillis(100);

  public static void main(String[] arguments) {
    try {
      use(arguments[1], new HashMap<>(Map.of("bootstrap.servers", arguments[0])));
    } catch (KafkaException error) {
      for (Throwable cause = error; cause != null; cause = cause.getCause()) {
        System.out.println("thrown: " + cause);
      }
    }
  }

  private static void use(String feature, Map<String, Object> settings) {
    var text = new StringDeserializer();
    switch (feature) {
      case "assignor" -> {
        settings.putAll(Map.of("group.id", "new", "group.protocol", "consumer"));
        settings.put("group.remote.assignor", "own");
        try (var consumer = new KafkaConsumer<>(settings, text, text)) {
          consumer.subscribe(List.of("t"));
          while (true) {
            consumer.poll(WAIT);
          }
        }
      }
      case "share-groups" -> {
        settings.put("group.id", "shared");
        try (var consumer = new KafkaShareConsumer<>(settings, text, text)) {
          consumer.subscribe(List.of("t"));
          while (true) {
            consumer.poll(WAIT);
          }
        }
      }
      default -> throw new IllegalArgumentException(feature);
    }
  }
}
