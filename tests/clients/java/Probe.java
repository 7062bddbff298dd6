import java.time.Duration;
import java.util.List;
import java.util.Map;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

/** A producer and a consumer with default settings. See tests/system/cluster/test_client_failover.py. */
public final class Probe {
    public static void main(String[] args) throws InterruptedException {
        Map<String, Object> config = Map.of("bootstrap.servers", args[0]);
        new Thread(() -> consume(config, new TopicPartition(args[1], 0))).start();
        var producer = new KafkaProducer<>(config, new StringSerializer(), new StringSerializer());
        for (int number = 0; ; number++) {
            String value = number + "@" + System.currentTimeMillis();
            producer.send(new ProducerRecord<>(args[1], value), (at, error) -> System.out.println("producer " + (error == null ? value : error)));
            Thread.sleep(Long.parseLong(args[2]));
        }
    }

    private static void consume(Map<String, Object> config, TopicPartition partition) {
        var consumer = new KafkaConsumer<>(config, new StringDeserializer(), new StringDeserializer());
        consumer.assign(List.of(partition));
        consumer.seek(partition, 0);
        while (true) {
            consumer.poll(Duration.ofSeconds(1)).forEach(record -> System.out.println("consumer " + record.value()));
        }
    }
}
