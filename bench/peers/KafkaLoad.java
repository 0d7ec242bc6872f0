import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.time.Duration;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Random;
import java.util.concurrent.atomic.AtomicInteger;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.Callback;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.ByteArrayDeserializer;
import org.apache.kafka.common.serialization.ByteArraySerializer;

/**
 * Kafka's Java client in a JVM that stays warm between runs, unlike that of Kafka's own tools.
 *
 * <p>Reads lines "VERB TOPIC BYTES COUNT NANOSECONDS SETTING=VALUE...". It answers "produce" and
 * "consume" with "done RECORDS NANOSECONDS", and "single" with "done" and the
 * nanoseconds of each record. An error ends the program.
 */
public class KafkaLoad {
    private static final Map<Map<String, Object>, KafkaProducer<byte[], byte[]>> producers = new HashMap<>();
    private static final Map<Map<String, Object>, KafkaConsumer<byte[], byte[]>> consumers = new HashMap<>();

    public static void main(String[] arguments) throws Exception {
        var input = new BufferedReader(new InputStreamReader(System.in));
        for (String line; (line = input.readLine()) != null; ) {
            String[] words = line.split(" ");
            var settings = new HashMap<String, Object>();
            for (int i = 5; i < words.length; i++) {
                String[] pair = words[i].split("=", 2);
                settings.put(pair[0], pair[1]);
            }
            String topic = words[1];
            byte[] value = new byte[Integer.parseInt(words[2])];
            new Random(0).nextBytes(value);
            int count = Integer.parseInt(words[3]);
            long nanoseconds = Long.parseLong(words[4]);
            switch (words[0]) {
                case "produce" -> produce(producer(settings, topic), topic, value, count);
                case "single" -> single(producer(settings, topic), topic, value, nanoseconds);
                case "consume" -> consume(settings, topic, count);
                default -> throw new IllegalArgumentException(words[0]);
            }
        }
    }

    private static KafkaProducer<byte[], byte[]> producer(Map<String, Object> settings, String topic) {
        var producer = producers.computeIfAbsent(
            settings, it -> new KafkaProducer<>(it, new ByteArraySerializer(), new ByteArraySerializer()));
        producer.partitionsFor(topic);
        return producer;
    }

    private static void single(KafkaProducer<byte[], byte[]> producer, String topic, byte[] value, long nanoseconds)
            throws Exception {
        var answer = new StringBuilder("done");
        long end = System.nanoTime() + nanoseconds;
        do {
            long started = System.nanoTime();
            producer.send(new ProducerRecord<>(topic, 0, null, value)).get();
            answer.append(' ').append(System.nanoTime() - started);
        } while (System.nanoTime() < end);
        System.out.println(answer);
    }

    private static void produce(KafkaProducer<byte[], byte[]> producer, String topic, byte[] value, int count) {
        var acknowledged = new AtomicInteger();
        Callback callback = (metadata, error) -> {
            if (error == null) acknowledged.incrementAndGet();
        };
        long started = System.nanoTime();
        for (int i = 0; i < count; i++) {
            producer.send(new ProducerRecord<>(topic, 0, null, value), callback);
        }
        producer.flush();
        answer(acknowledged.get(), started);
    }

    private static void consume(Map<String, Object> settings, String topic, int count) {
        var consumer = consumers.computeIfAbsent(
            settings, it -> new KafkaConsumer<>(it, new ByteArrayDeserializer(), new ByteArrayDeserializer()));
        var partition = new TopicPartition(topic, 0);
        consumer.assign(List.of(partition));
        consumer.seek(partition, consumer.endOffsets(List.of(partition)).get(partition) - count);
        long started = System.nanoTime();
        int seen = 0;
        while (seen < count) {
            var records = consumer.poll(Duration.ofSeconds(10));
            if (records.isEmpty()) break;
            for (var record : records) {
                if (record.value() != null) seen++;
            }
        }
        answer(seen, started);
    }

    private static void answer(int records, long started) {
        System.out.println("done " + records + " " + (System.nanoTime() - started));
    }
}
