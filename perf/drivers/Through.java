import java.nio.ByteBuffer;
import java.time.Duration;
import java.util.*;
import java.util.concurrent.*;
import java.util.concurrent.locks.LockSupport;
import org.apache.kafka.clients.consumer.*;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.serialization.*;

/** Through HOST:PORT TOPIC: for each input line, prints the latency in ns of every record consumed since the last. */
public class Through {
    static final int CLIENTS = 4, PARTITIONS = 16;
    static final BlockingQueue<Long> TOOK = new LinkedBlockingQueue<>();

    public static void main(String[] args) throws Exception {
        Map<String, Object> config = Map.of("bootstrap.servers", args[0], "linger.ms", 0, "group.id", args[1]);
        for (int i = 0; i < CLIENTS; i++) new Thread(() -> consume(config, args[1])).start();
        new Thread(() -> produce(config, args[1])).start();
        while (System.in.read() >= 0) {
            var took = new ArrayList<Long>();
            TOOK.drainTo(took);
            System.out.println(String.join(" ", took.stream().map(String::valueOf).toList()));
        }
        System.exit(0);
    }

    static void produce(Map<String, Object> config, String topic) {
        var producers = new ArrayList<Producer<byte[], byte[]>>();
        for (int i = 0; i < CLIENTS; i++) producers.add(new KafkaProducer<>(config, new ByteArraySerializer(), new ByteArraySerializer()));
        long due = System.nanoTime();
        for (int i = 0; ; i++, due += 1_000_000) {
            while (System.nanoTime() < due) LockSupport.parkNanos(due - System.nanoTime());
            byte[] value = ByteBuffer.allocate(1024).putLong(due).array();
            producers.get(i % CLIENTS).send(new ProducerRecord<>(topic, i / CLIENTS % PARTITIONS, null, value));
        }
    }

    static void consume(Map<String, Object> config, String topic) {
        var consumer = new KafkaConsumer<>(config, new ByteArrayDeserializer(), new ByteArrayDeserializer());
        consumer.subscribe(List.of(topic));
        while (true) {
            for (var record : consumer.poll(Duration.ofSeconds(1))) {
                TOOK.add(System.nanoTime() - ByteBuffer.wrap(record.value()).getLong());
            }
        }
    }
}
