import java.time.Duration;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Properties;
import org.apache.kafka.clients.consumer.ConsumerRecords;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.consumer.OffsetAndMetadata;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.KafkaException;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.errors.InvalidProducerEpochException;
import org.apache.kafka.common.errors.ProducerFencedException;
import org.apache.kafka.common.serialization.ByteArrayDeserializer;
import org.apache.kafka.common.serialization.ByteArraySerializer;

/**
 * A group member that copies each partition of one topic to the same partition of another. Each batch is written in
 * one transaction with its consumer offsets. Usage: Copy BOOTSTRAP FROM TO PROTOCOL NAME. The group ID is TO. Exits
 * on SIGTERM.
 */
public final class Copy {
    private static volatile boolean leaving;

    public static void main(String[] args) {
        sun.misc.Signal.handle(new sun.misc.Signal("TERM"), signal -> leaving = true);
        var keys = new ByteArrayDeserializer();
        try (var consumer = new KafkaConsumer<>(reading(args), keys, keys)) {
            consumer.subscribe(List.of(args[1]));
            while (!leaving) {
                // A producer that stalls beyond the transaction timeout is fenced, and is replaced by a new one.
                try (var producer = new KafkaProducer<>(writing(args), new ByteArraySerializer(), new ByteArraySerializer())) {
                    producer.initTransactions();
                    copy(consumer, producer, args[2]);
                } catch (ProducerFencedException | InvalidProducerEpochException fenced) {
                    System.err.println(args[4] + " was fenced: " + fenced);
                    rewind(consumer);
                }
            }
        }
    }

    private static void copy(KafkaConsumer<byte[], byte[]> consumer, KafkaProducer<byte[], byte[]> producer, String to) {
        while (!leaving) {
            var records = consumer.poll(Duration.ofMillis(100));
            if (records.isEmpty()) {
                continue;
            }
            try {
                producer.beginTransaction();
                producer.sendOffsetsToTransaction(send(records, producer, to), consumer.groupMetadata());
                producer.commitTransaction();
            } catch (ProducerFencedException | InvalidProducerEpochException fenced) {
                throw fenced;
            } catch (KafkaException error) {
                System.err.println("aborted: " + error);
                producer.abortTransaction();
                rewind(consumer);
            }
        }
    }

    /** Sends the records and returns the consumer offsets to commit. */
    private static Map<TopicPartition, OffsetAndMetadata> send(
        ConsumerRecords<byte[], byte[]> records, KafkaProducer<byte[], byte[]> producer, String to) {
        Map<TopicPartition, OffsetAndMetadata> next = new HashMap<>();
        for (var one : records) {
            producer.send(new ProducerRecord<>(to, one.partition(), one.key(), one.value()));
            next.put(new TopicPartition(one.topic(), one.partition()), new OffsetAndMetadata(one.offset() + 1));
        }
        return next;
    }

    /** Seeks back to the committed offsets, so that uncommitted records are consumed again. */
    private static void rewind(KafkaConsumer<byte[], byte[]> consumer) {
        var committed = consumer.committed(consumer.assignment());
        for (var where : consumer.assignment()) {
            var offset = committed.get(where);
            if (offset == null) {
                consumer.seekToBeginning(List.of(where));
            } else {
                consumer.seek(where, offset);
            }
        }
    }

    private static Properties reading(String[] args) {
        Properties config = new Properties();
        config.put("bootstrap.servers", args[0]);
        config.put("group.id", args[2]);
        config.put("group.protocol", args[3]);
        config.put("auto.offset.reset", "earliest");
        config.put("enable.auto.commit", false);
        config.put("isolation.level", "read_committed");
        config.put("reconnect.backoff.max.ms", 500);
        if (args[3].equals("classic")) {
            config.put("session.timeout.ms", 6000);
            config.put("heartbeat.interval.ms", 500);
        }
        return config;
    }

    private static Properties writing(String[] args) {
        Properties config = new Properties();
        config.put("bootstrap.servers", args[0]);
        config.put("transactional.id", args[2] + "-" + args[4]);
        config.put("transaction.timeout.ms", 5000);
        config.put("linger.ms", 0);
        config.put("reconnect.backoff.max.ms", 500);
        return config;
    }
}
