// A producer for tools/tests/long.d/kafka.
//
//     KafkaDrill BROKER STOP_FILE
//
// It fills one new topic after the other until the file exists. Then it reads all topics. It fails if a message is not
// acknowledged, or is not read exactly once and in order.

import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;

import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

public final class KafkaDrill {
    private static final int MESSAGES_PER_TOPIC = 20;

    public static void main(String[] args) throws Exception {
        Map<String, Object> settings = Map.of("bootstrap.servers", args[0]);
        List<String> topics = new ArrayList<>();
        List<String> acknowledged = new ArrayList<>();
        try (var producer = new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer())) {
            while (!Files.exists(Path.of(args[1]))) {
                String topic = "topic-" + topics.size();
                topics.add(topic);
                for (int number = 0; number < MESSAGES_PER_TOPIC; number++) {
                    String message = topic + "/" + number;
                    producer.send(new ProducerRecord<>(topic, message)).get();
                    acknowledged.add(message);
                    Thread.sleep(100);
                }
                System.out.println("filled " + topic);
            }
        }
        List<String> read = read(settings, topics);
        if (!read.equals(acknowledged)) {
            throw new AssertionError("acknowledged " + acknowledged + ", but read " + read);
        }
        System.out.println("read all " + read.size() + " acknowledged messages of " + topics.size() + " topics");
    }

    private static List<String> read(Map<String, Object> settings, List<String> topics) {
        List<String> messages = new ArrayList<>();
        try (var consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer())) {
            for (String topic : topics) {
                TopicPartition partition = new TopicPartition(topic, 0);
                consumer.assign(List.of(partition));
                consumer.seek(partition, 0);
                long end = consumer.endOffsets(List.of(partition)).get(partition);
                for (int polls = 0; polls < 60 && consumer.position(partition) < end; polls++) {
                    consumer.poll(Duration.ofSeconds(1)).forEach(record -> messages.add(record.value()));
                }
            }
        }
        return messages;
    }
}
