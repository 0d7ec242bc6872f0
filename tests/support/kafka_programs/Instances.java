import com.fasterxml.jackson.databind.ObjectMapper;
import java.io.BufferedReader;
import java.io.FileOutputStream;
import java.io.IOException;
import java.io.InputStreamReader;
import java.io.UncheckedIOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.Collection;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import org.apache.kafka.clients.consumer.CommitFailedException;
import org.apache.kafka.clients.consumer.ConsumerRebalanceListener;
import org.apache.kafka.clients.consumer.ConsumerRecords;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.consumer.SubscriptionPattern;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

/** Runs an instance for each line of the input, as ../kafka_service.py describes. Argument: the directory. */
public class Instances {
    private static final ObjectMapper JSON = new ObjectMapper();
    private static Path directory;
    private static FileOutputStream ledger;

    public static void main(String[] arguments) throws Exception {
        directory = Path.of(arguments[0]);
        ledger = new FileOutputStream(directory.resolve("ledger").toFile(), true);
        var input = new BufferedReader(new InputStreamReader(System.in));
        for (String line; (line = input.readLine()) != null; ) {
            new Thread(JSON.readValue(line, Instance.class)).start();
        }
        System.exit(0);
    }

    public record Instance(
        String name, List<String> topics, Map<String, Object> settings, String output, boolean stalls)
        implements Runnable, ConsumerRebalanceListener {

        public void run() {
            try (var consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer());
                 var producer = output == null ? null : newProducer()) {
                if (topics.get(0).startsWith("^")) {
                    consumer.subscribe(new SubscriptionPattern(topics.get(0)), this);
                } else {
                    consumer.subscribe(topics, this);
                }
                while (!isStopped()) {
                    var records = consumer.poll(Duration.ofMillis(50));
                    for (var record : records) {
                        note("read", record.topic(), record.partition(), record.offset());
                    }
                    while (stalls && !records.isEmpty() && !isStopped()) Thread.sleep(50);
                    if (producer != null && !records.isEmpty()) copy(records, consumer, producer);
                }
            } catch (Exception error) {
                error.printStackTrace();
                note("failed", error.toString(), 0, 0);
            }
            note("closed", "", 0, 0);
        }

        private KafkaProducer<String, String> newProducer() {
            var own = new HashMap<String, Object>();
            own.put("bootstrap.servers", settings.get("bootstrap.servers"));
            own.put("transactional.id", output + name);
            var producer = new KafkaProducer<>(own, new StringSerializer(), new StringSerializer());
            producer.initTransactions();
            return producer;
        }

        private void copy(
            ConsumerRecords<String, String> records,
            KafkaConsumer<String, String> consumer,
            KafkaProducer<String, String> producer) {
            producer.beginTransaction();
            try {
                for (var record : records) {
                    producer.send(new ProducerRecord<>(output, record.partition(), null, record.value()));
                }
                producer.sendOffsetsToTransaction(records.nextOffsets(), consumer.groupMetadata());
                producer.commitTransaction();
            } catch (CommitFailedException error) {
                note("fenced", "", 0, 0);
                producer.abortTransaction();
            }
        }

        private boolean isStopped() {
            return Files.exists(directory.resolve(name + ".stop"));
        }

        public void onPartitionsAssigned(Collection<TopicPartition> partitions) {
            partitions.forEach(each -> note("assigned", each.topic(), each.partition(), 0));
        }

        public void onPartitionsRevoked(Collection<TopicPartition> partitions) {
            partitions.forEach(each -> note("revoked", each.topic(), each.partition(), 0));
        }

        public void onPartitionsLost(Collection<TopicPartition> partitions) {
            partitions.forEach(each -> note("lost", each.topic(), each.partition(), 0));
        }

        private void note(String what, String topic, int partition, long offset) {
            try {
                var line = JSON.writeValueAsString(List.of(name, what, topic, partition, offset));
                ledger.write((line + "\n").getBytes());
            } catch (IOException error) {
                throw new UncheckedIOException(error);
            }
        }
    }
}
