import com.fasterxml.jackson.databind.ObjectMapper;
import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.Properties;
import java.util.Set;
import java.util.concurrent.ConcurrentSkipListSet;
import javax.security.auth.callback.Callback;
import javax.security.auth.login.AppConfigurationEntry;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.security.auth.AuthenticateCallbackHandler;
import org.apache.kafka.common.security.oauthbearer.OAuthBearerToken;
import org.apache.kafka.common.security.oauthbearer.OAuthBearerTokenCallback;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

/** Kafka's own client. ../kafka_steady.py describes the arguments, input and output. */
public class SteadyClient {
    private static String secret;

    public static void main(String[] arguments) throws Exception {
        var output = System.out;
        System.setOut(System.err);
        String topic = arguments[1], mechanism = arguments[2], user = arguments[3];
        secret = arguments[4];
        var settings = new Properties();
        settings.put("bootstrap.servers", arguments[0]);
        settings.put("security.protocol", "SASL_PLAINTEXT");
        settings.put("sasl.mechanism", mechanism);
        var module = "scram.ScramLoginModule required username=\"" + user + "\" password=\"" + secret + "\";";
        if (mechanism.equals("OAUTHBEARER")) {
            module = "oauthbearer.OAuthBearerLoginModule required;";
            settings.put("sasl.login.callback.handler.class", TokenFromFile.class);
            settings.put("sasl.login.refresh.min.period.seconds", "0");
            settings.put("sasl.login.refresh.buffer.seconds", "0");
        }
        settings.put("sasl.jaas.config", "org.apache.kafka.common.security." + module);
        settings.put("enable.idempotence", false);
        settings.put("group.id", topic);
        settings.put("auto.offset.reset", "earliest");
        settings.put("auto.commit.interval.ms", 200);

        var errors = new ConcurrentSkipListSet<String>();
        var text = new StringSerializer();
        try (var producer = new KafkaProducer<>(settings, text, text);
             var consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer())) {
            consumer.subscribe(List.of(topic));
            long sent = 0, received = 0;
            for (var isSending = true; isSending || (received < sent && errors.isEmpty()); ) {
                isSending = System.in.available() == 0;
                if (isSending) {
                    sent++;
                    producer.send(new ProducerRecord<>(topic, "x"), (result, error) -> {
                        if (error != null) errors.add(error.toString());
                    });
                }
                var count = consumer.poll(Duration.ofMillis(5)).count();
                if (received == 0 && count > 0) output.println("running");
                received += count;
                Thread.sleep(5);
            }
            producer.flush();
            var closes = producer.metrics().entrySet().stream()
                .filter(metric -> metric.getKey().name().equals("connection-close-total"))
                .mapToDouble(metric -> (Double) metric.getValue().metricValue()).sum();
            var report = Map.of("sent", sent, "errors", errors, "has_reconnected", closes > 0);
            output.println(new ObjectMapper().writeValueAsString(report));
        }
    }

    record Token(String value, Set<String> scope, long lifetimeMs, String principalName, Long startTimeMs)
        implements OAuthBearerToken {}

    public static class TokenFromFile implements AuthenticateCallbackHandler {
        public void configure(Map<String, ?> settings, String mechanism, List<AppConfigurationEntry> entries) {}

        public void handle(Callback[] callbacks) throws IOException {
            for (var callback : callbacks) {
                if (callback instanceof OAuthBearerTokenCallback asking) {
                    var now = System.currentTimeMillis();
                    asking.token(new Token(Files.readString(Path.of(secret)), Set.of(), now + 2000, "any", now));
                }
            }
        }

        public void close() {}
    }
}
