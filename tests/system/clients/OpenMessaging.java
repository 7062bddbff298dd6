import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.dataformat.yaml.YAMLMapper;
import java.io.File;
import java.io.IOException;
import java.io.StringReader;
import java.time.Duration;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Properties;
import java.util.Set;
import java.util.concurrent.Future;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.admin.AdminClientConfig;
import org.apache.kafka.clients.admin.NewTopic;
import org.apache.kafka.clients.consumer.ConsumerConfig;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerConfig;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.clients.producer.RecordMetadata;
import org.apache.kafka.common.serialization.ByteArrayDeserializer;
import org.apache.kafka.common.serialization.ByteArraySerializer;

/**
 * Creates a topic, produces and consumes with the settings of each driver file of the OpenMessaging
 * benchmark. Usage: OpenMessaging BOOTSTRAP FILE...
 */
public final class OpenMessaging {
    private static final int PARTITIONS = 3;
    private static final int RECORDS = 1000;

    public static void main(String[] args) throws Exception {
        for (int index = 1; index < args.length; index++) {
            JsonNode driver = new YAMLMapper().readTree(new File(args[index]));
            String topic = driver.get("name").asText();
            createTopic(driver, args[0], topic);
            produce(driver, args[0], topic);
            consume(driver, args[0], topic);
            System.out.println("PASS " + topic);
        }
    }

    private static Map<String, String> block(JsonNode driver, String name) throws IOException {
        var properties = new Properties();
        properties.load(new StringReader(driver.get(name).asText()));
        var settings = new HashMap<String, String>();
        for (String key : properties.stringPropertyNames()) {
            settings.put(key, properties.getProperty(key));
        }
        return settings;
    }

    /** Returns a client's settings. Fails for an unknown key, which the client would ignore. */
    private static Map<String, Object> clientSettings(JsonNode driver, String name, Set<String> known, String bootstrap)
            throws IOException {
        var settings = new HashMap<String, Object>(block(driver, "commonConfig"));
        settings.putAll(block(driver, name));
        if (!known.containsAll(settings.keySet())) {
            throw new IllegalArgumentException(name + " has an unknown key: " + settings.keySet());
        }
        settings.replace("bootstrap.servers", bootstrap);
        return settings;
    }

    private static void createTopic(JsonNode driver, String bootstrap, String topic) throws Exception {
        try (var admin = Admin.create(clientSettings(driver, "commonConfig", AdminClientConfig.configNames(), bootstrap))) {
            int nodes = admin.describeCluster().nodes().get().size();
            short replicas = (short) Math.min(nodes, driver.get("replicationFactor").asInt());
            admin.createTopics(List.of(new NewTopic(topic, PARTITIONS, replicas).configs(block(driver, "topicConfig")))).all().get();
        }
    }

    private static void produce(JsonNode driver, String bootstrap, String topic) throws Exception {
        var settings = clientSettings(driver, "producerConfig", ProducerConfig.configNames(), bootstrap);
        try (var producer = new KafkaProducer<>(settings, new ByteArraySerializer(), new ByteArraySerializer())) {
            // Kafka may reject a new partition's first batch and accept the second one, after which
            // it rejects every retry of the first (KAFKA-14312). So the first batches are sent alone.
            for (int partition = 0; partition < PARTITIONS; partition++) {
                producer.send(new ProducerRecord<>(topic, partition, null, new byte[1024])).get();
            }

            var results = new ArrayList<Future<RecordMetadata>>();
            for (int sent = PARTITIONS; sent < RECORDS; sent++) {
                results.add(producer.send(new ProducerRecord<>(topic, new byte[1024])));
            }
            for (var result : results) {
                result.get();
            }
        }
    }

    private static void consume(JsonNode driver, String bootstrap, String topic) throws IOException {
        var settings = clientSettings(driver, "consumerConfig", ConsumerConfig.configNames(), bootstrap);
        settings.put("group.id", topic);
        try (var consumer = new KafkaConsumer<>(settings, new ByteArrayDeserializer(), new ByteArrayDeserializer())) {
            consumer.subscribe(List.of(topic));
            int consumed = 0;
            while (consumed < RECORDS) {
                int count = consumer.poll(Duration.ofSeconds(60)).count();
                if (count == 0) {
                    throw new IllegalStateException("only " + consumed + " records of " + topic + " arrived");
                }
                consumed += count;
            }
        }
    }
}
