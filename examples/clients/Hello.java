import java.io.FileReader;
import java.time.Duration;
import java.util.List;
import java.util.Properties;
import org.apache.kafka.clients.consumer.*;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.serialization.*;

public class Hello {
    public static void main(String[] args) throws Exception {
        var config = new Properties();
        if (args.length > 0) {
            try (var file = new FileReader(args[0])) {
                config.load(file);
            }
        }
        config.put("bootstrap.servers", System.getenv("KAFKA_BOOTSTRAP"));

        try (var producer = new KafkaProducer<>(config, new StringSerializer(), new StringSerializer())) {
            producer.send(new ProducerRecord<>("hello-java", "hello")).get();
        }

        config.put("group.id", "hello-java");
        config.put("auto.offset.reset", "earliest");
        try (var consumer = new KafkaConsumer<>(config, new StringDeserializer(), new StringDeserializer())) {
            consumer.subscribe(List.of("hello-java"));
            consumer.poll(Duration.ofMinutes(1)).forEach(record -> System.out.println(record.value()));
        }
    }
}
