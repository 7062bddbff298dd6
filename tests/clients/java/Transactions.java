import java.time.Duration;
import java.util.ArrayList;
import java.util.Collections;
import java.util.List;
import java.util.Map;
import java.util.Properties;
import java.util.concurrent.TimeUnit;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.admin.NewTopic;
import org.apache.kafka.clients.consumer.ConsumerGroupMetadata;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.consumer.OffsetAndMetadata;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.errors.ProducerFencedException;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

/** Tests the Java client's transactions. The scenario is described in python/transactions.py. */
public final class Transactions {
    private static final int PARTITIONS = 3;
    private static final int EACH = 20;
    private static final String TOPIC = System.getenv().getOrDefault("RUN", "run") + "-java-transactions";
    private static String bootstrap;

    public static void main(String[] args) {
        bootstrap = args[0];
        try {
            run();
            System.out.println("PASS java transactions");
        } catch (Throwable error) {
            error.printStackTrace();
            System.out.println("FAIL java transactions: " + error);
        }
        System.exit(0);
    }

    private static void run() throws Exception {
        try (Admin admin = Admin.create(config()); var first = producer(); var second = producer()) {
            admin.createTopics(List.of(new NewTopic(TOPIC, PARTITIONS, (short) -1))).all().get(20, TimeUnit.SECONDS);
            first.initTransactions();
            write(first, "kept", 5);
            first.commitTransaction();
            write(first, "dropped", 9);
            first.abortTransaction();
            write(first, "also-kept", 7);
            first.commitTransaction();
            compare("read_committed", "kept", "also-kept");
            compare("read_uncommitted", "kept", "dropped", "also-kept");
            write(first, "late", 11);
            second.initTransactions();
            try {
                first.commitTransaction();
                throw new AssertionError("the first producer was not fenced");
            } catch (ProducerFencedException fenced) {
                write(second, "last", 8);
                second.commitTransaction();
            }
            compare("read_committed", "kept", "also-kept", "last");
            var committed = admin.listConsumerGroupOffsets(TOPIC).partitionsToOffsetAndMetadata().get(20, TimeUnit.SECONDS);
            check(committed.get(new TopicPartition(TOPIC, 0)).offset() == 8, "committed offsets: " + committed);
        }
    }

    private static Properties config() {
        Properties config = new Properties();
        config.put("bootstrap.servers", bootstrap);
        return config;
    }

    private static KafkaProducer<String, String> producer() {
        Properties config = config();
        config.put("transactional.id", TOPIC);
        return new KafkaProducer<>(config, new StringSerializer(), new StringSerializer());
    }

    /**
     * Begins a transaction, writes records to each partition, and adds an offset for the group named after the
     * topic.
     */
    private static void write(KafkaProducer<String, String> producer, String word, long offset) {
        producer.beginTransaction();
        for (int i = 0; i < PARTITIONS * EACH; i++) {
            producer.send(new ProducerRecord<>(TOPIC, i % PARTITIONS, null, word + " " + i / PARTITIONS));
        }
        var offsets = Map.of(new TopicPartition(TOPIC, 0), new OffsetAndMetadata(offset));
        producer.sendOffsetsToTransaction(offsets, new ConsumerGroupMetadata(TOPIC));
        producer.flush();
    }

    private static void compare(String isolation, String... words) {
        List<String> wanted = new ArrayList<>();
        for (String word : words) {
            for (int i = 0; i < EACH; i++) {
                wanted.add(word + " " + i);
            }
        }
        Properties config = config();
        config.put("isolation.level", isolation);
        try (var consumer = new KafkaConsumer<>(config, new StringDeserializer(), new StringDeserializer())) {
            List<TopicPartition> all = new ArrayList<>();
            List<List<String>> got = new ArrayList<>();
            for (int partition = 0; partition < PARTITIONS; partition++) {
                all.add(new TopicPartition(TOPIC, partition));
                got.add(new ArrayList<>());
            }
            consumer.assign(all);
            consumer.seekToBeginning(all);
            var ends = consumer.endOffsets(all);
            long deadline = System.nanoTime() + TimeUnit.SECONDS.toNanos(20);
            // EndTxn returns before the markers are written, so the end offsets may be stale.
            while (got.stream().anyMatch(each -> each.size() < wanted.size())
                || all.stream().anyMatch(each -> consumer.position(each) < ends.get(each))) {
                check(System.nanoTime() < deadline, isolation + ": timed out after receiving " + got);
                consumer.poll(Duration.ofMillis(500)).forEach(one -> got.get(one.partition()).add(one.value()));
            }
            check(got.equals(Collections.nCopies(PARTITIONS, wanted)), isolation + ": " + got);
        }
    }

    private static void check(boolean holds, String what) {
        if (!holds) {
            throw new AssertionError(what);
        }
    }
}
