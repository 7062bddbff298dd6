import java.nio.ByteBuffer;
import java.time.Duration;
import java.util.*;
import java.util.concurrent.*;
import java.util.concurrent.locks.LockSupport;
import org.apache.kafka.clients.admin.*;
import org.apache.kafka.clients.consumer.*;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.serialization.*;

/** The clients of perf/through/run. Per input line, prints the record count since the previous line, and p50 and p99 in us. */
public class Through {
    static final int CLIENTS = 4, PARTITIONS = 16;
    static final BlockingQueue<Long> TOOK = new LinkedBlockingQueue<>();

    public static void main(String[] args) throws Exception {
        Map<String, Object> config = Map.of("bootstrap.servers", args[0], "linger.ms", 0, "group.id", "through");
        try (var admin = Admin.create(config)) {
            admin.createTopics(List.of(new NewTopic("through", PARTITIONS, (short) 1))).all().get();
        }
        for (int i = 0; i < CLIENTS; i++) new Thread(() -> consume(config)).start();
        new Thread(() -> produce(config)).start();
        while (System.in.read() >= 0) {
            var took = new ArrayList<Long>();
            int count = TOOK.drainTo(took);
            Collections.sort(took);
            System.out.println(count == 0 ? "0 0 0" : count + " " + took.get(count / 2) + " " + took.get(count * 99 / 100));
        }
        System.exit(0);
    }

    static void produce(Map<String, Object> config) {
        var producers = new ArrayList<Producer<byte[], byte[]>>();
        for (int i = 0; i < CLIENTS; i++) producers.add(new KafkaProducer<>(config, new ByteArraySerializer(), new ByteArraySerializer()));
        long due = System.nanoTime();
        for (int i = 0; ; i++, due += 1_000_000) {
            while (System.nanoTime() < due) LockSupport.parkNanos(due - System.nanoTime());
            byte[] value = ByteBuffer.allocate(1024).putLong(due).array();
            producers.get(i % CLIENTS).send(new ProducerRecord<>("through", i / CLIENTS % PARTITIONS, null, value));
        }
    }

    static void consume(Map<String, Object> config) {
        var consumer = new KafkaConsumer<>(config, new ByteArrayDeserializer(), new ByteArrayDeserializer());
        consumer.subscribe(List.of("through"));
        while (true) {
            for (var record : consumer.poll(Duration.ofSeconds(1))) {
                TOOK.add((System.nanoTime() - ByteBuffer.wrap(record.value()).getLong()) / 1000);
            }
        }
    }
}
