import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.nio.ByteBuffer;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Base64;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Random;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicLong;
import java.util.concurrent.locks.LockSupport;
import org.HdrHistogram.Histogram;
import org.HdrHistogram.Recorder;
import org.apache.kafka.clients.consumer.CloseOptions;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.ByteArrayDeserializer;
import org.apache.kafka.common.serialization.ByteArraySerializer;

/**
 * Runs one load after another through Kafka's producer and consumer, in a JVM that stays warmed up.
 * Each line of the input is a command, and gets one line in response. Any error ends the process.
 *
 * <pre>
 * ping                Responds with "ok".
 * start KEY=VALUE...  Starts the load that the constructor describes. Responds with "ok".
 * measure             Counts the records that are due from now on. Responds with "ok".
 * stop                Stops producing, and waits for all records. Responds with the number of
 *                     counted records, the nanoseconds until the last arrived, and their latencies
 *                     in nanoseconds as an HdrHistogram in base64.
 * drain TOPIC         Reads a topic to its end, beside the load. Responds with the bytes of its
 *                     values and the nanoseconds that this took.
 * </pre>
 */
public class Through {
    static final int VALUE_BYTES = 1024;
    static final Duration TIMEOUT = Duration.ofSeconds(60);
    static final Duration POLL_TIMEOUT = Duration.ofMillis(100);
    /** A consumer would otherwise wait for its last long poll. */
    static final CloseOptions PROMPTLY = CloseOptions.timeout(POLL_TIMEOUT);

    final String servers;
    final String topic;
    final int partitions;
    final int producerCount;
    final int consumerCount;
    /** Records per second, or 0 for no limit. */
    final int rate;
    /** The number of records that are due at the same time. */
    final int burst;
    /** Whether each burst is a transaction. */
    final boolean isTransactional;
    /** The size of the batches that the producers fill, or 0 to send each record at once. */
    final int batchBytes;

    final List<Thread> threads = new ArrayList<>();
    final Recorder latencies = new Recorder(TimeUnit.HOURS.toNanos(1), 3);
    final AtomicLong sent = new AtomicLong();
    final AtomicLong arrived = new AtomicLong();
    volatile long measuredFromNs = Long.MAX_VALUE;
    volatile long measuredUntilNs = Long.MAX_VALUE;
    volatile long lastArrivalNs;
    volatile boolean hasSentAll;

    Through(Map<String, String> load) {
        servers = load.get("servers");
        topic = load.get("topic");
        partitions = Integer.parseInt(load.get("partitions"));
        producerCount = Integer.parseInt(load.get("producers"));
        consumerCount = Integer.parseInt(load.get("consumers"));
        rate = Integer.parseInt(load.get("rate"));
        burst = Integer.parseInt(load.get("burst"));
        isTransactional = Boolean.parseBoolean(load.get("transactional"));
        batchBytes = Integer.parseInt(load.get("batch"));
    }

    public static void main(String[] args) throws Exception {
        Thread.setDefaultUncaughtExceptionHandler((thread, error) -> fail(error));
        var input = new BufferedReader(new InputStreamReader(System.in));
        Through load = null;

        for (String line = input.readLine(); line != null; line = input.readLine()) {
            String[] words = line.split(" ");
            String response = "ok";
            switch (words[0]) {
                case "ping" -> {}
                case "start" -> {
                    load = new Through(parsePairs(words));
                    load.start();
                }
                case "measure" -> load.measuredFromNs = System.nanoTime();
                case "stop" -> response = load.stop();
                case "drain" -> response = load.drain(words[1]);
                default -> throw new IllegalArgumentException("unknown command " + words[0]);
            }
            System.out.println(response);
        }
        System.exit(0);
    }

    static Map<String, String> parsePairs(String[] words) {
        var pairs = new HashMap<String, String>();
        for (String word : Arrays.copyOfRange(words, 1, words.length)) {
            String[] pair = word.split("=", 2);
            pairs.put(pair[0], pair[1]);
        }
        return pairs;
    }

    static void fail(Throwable error) {
        System.err.println(error);
        Runtime.getRuntime().halt(1);
    }

    void start() throws InterruptedException {
        // Collect the garbage of earlier loads now, so that it pauses no measurement.
        System.gc();

        var assigned = new CountDownLatch(consumerCount);
        for (int index = 0; index < consumerCount; index++) {
            spawn(() -> consume(assigned));
        }
        var producers = new ArrayList<KafkaProducer<byte[], byte[]>>();
        for (int index = 0; index < producerCount; index++) {
            producers.add(createProducer(index));
        }

        if (!assigned.await(TIMEOUT.toSeconds(), TimeUnit.SECONDS)) {
            throw new IllegalStateException("the consumers got no partitions of " + topic);
        }
        spawn(() -> produce(producers));
    }

    void spawn(Runnable work) {
        var thread = new Thread(work);
        threads.add(thread);
        thread.start();
    }

    String stop() throws InterruptedException {
        measuredUntilNs = System.nanoTime();
        for (Thread thread : threads) {
            thread.join(TIMEOUT.toMillis());
            if (thread.isAlive()) {
                throw new IllegalStateException("only " + arrived + " of " + sent + " records arrived");
            }
        }

        Histogram histogram = latencies.getIntervalHistogram();
        var buffer = ByteBuffer.allocate(histogram.getNeededByteBufferCapacity());
        int length = histogram.encodeIntoCompressedByteBuffer(buffer);
        String encoded = Base64.getEncoder().encodeToString(Arrays.copyOf(buffer.array(), length));
        long elapsedNs = Math.max(lastArrivalNs, measuredUntilNs) - measuredFromNs;
        return histogram.getTotalCount() + " " + elapsedNs + " " + encoded;
    }

    KafkaProducer<byte[], byte[]> createProducer(int index) {
        var config = new HashMap<String, Object>(Map.of("bootstrap.servers", servers));
        if (batchBytes == 0) {
            config.put("linger.ms", 0);
        } else {
            config.put("batch.size", batchBytes);
        }
        if (isTransactional) {
            config.put("transactional.id", topic + "-" + index);
        }

        var producer = new KafkaProducer<>(config, new ByteArraySerializer(), new ByteArraySerializer());
        if (isTransactional) {
            producer.initTransactions();
        }
        producer.partitionsFor(topic);
        return producer;
    }

    /** Sends every burst that is due before the end, however late the broker has made it. */
    void produce(List<KafkaProducer<byte[], byte[]>> producers) {
        byte[] value = new byte[VALUE_BYTES];
        new Random(1).nextBytes(value);
        long beganNs = System.nanoTime();

        for (long index = 0; ; index++) {
            long dueNs = rate == 0 ? System.nanoTime() : beganNs + index * burst * 1_000_000_000 / rate;
            while (System.nanoTime() < dueNs) {
                LockSupport.parkNanos(dueNs - System.nanoTime());
            }
            if (dueNs >= measuredUntilNs) {
                break;
            }
            sendBurst(producers.get((int) (index % producerCount)), value, dueNs);
        }

        producers.forEach(KafkaProducer::close);
        hasSentAll = true;
    }

    void sendBurst(KafkaProducer<byte[], byte[]> producer, byte[] value, long dueNs) {
        // The producer copies the value before `send` returns, so one array serves all records.
        ByteBuffer.wrap(value).putLong(dueNs);
        if (isTransactional) {
            producer.beginTransaction();
        }

        for (int index = 0; index < burst; index++) {
            // Without a partition, the producer stays on one until its batch is full.
            long number = sent.getAndIncrement();
            Integer partition = batchBytes == 0 ? (int) (number / producerCount % partitions) : null;
            producer.send(new ProducerRecord<>(topic, partition, null, value), (metadata, error) -> {
                if (error != null) {
                    fail(error);
                } else if (consumerCount == 0) {
                    recordArrival(dueNs);
                }
            });
        }

        if (isTransactional) {
            producer.commitTransaction();
        }
    }

    /** Notes that a record was consumed, or in a load without consumers, acknowledged. */
    void recordArrival(long dueNs) {
        long nowNs = System.nanoTime();
        if (dueNs >= measuredFromNs) {
            latencies.recordValue(nowNs - dueNs);
            lastArrivalNs = nowNs;
        }
        arrived.incrementAndGet();
    }

    KafkaConsumer<byte[], byte[]> createConsumer(Map<String, Object> settings) {
        var config = new HashMap<>(settings);
        config.put("bootstrap.servers", servers);
        config.put("auto.offset.reset", "earliest");
        return new KafkaConsumer<>(config, new ByteArrayDeserializer(), new ByteArrayDeserializer());
    }

    void consume(CountDownLatch assigned) {
        String isolation = isTransactional ? "read_committed" : "read_uncommitted";
        var consumer = createConsumer(Map.of("group.id", topic, "isolation.level", isolation));
        consumer.subscribe(List.of(topic));

        // The group is complete once this consumer has no more than its share of the partitions.
        // No record is sent before that.
        while (consumer.assignment().size() != partitions / consumerCount) {
            consumer.poll(POLL_TIMEOUT);
        }
        assigned.countDown();

        while (!hasSentAll || arrived.get() < sent.get()) {
            for (var record : consumer.poll(POLL_TIMEOUT)) {
                recordArrival(ByteBuffer.wrap(record.value()).getLong());
            }
        }
        consumer.close(PROMPTLY);
    }

    String drain(String backlogTopic) {
        var consumer = createConsumer(Map.of());
        var all = new ArrayList<TopicPartition>();
        for (var partition : consumer.partitionsFor(backlogTopic)) {
            all.add(new TopicPartition(backlogTopic, partition.partition()));
        }
        consumer.assign(all);
        long remaining = consumer.endOffsets(all).values().stream().mapToLong(Long::longValue).sum();

        long beganNs = System.nanoTime();
        long bytes = 0;
        while (remaining > 0) {
            var records = consumer.poll(TIMEOUT);
            if (records.isEmpty()) {
                throw new IllegalStateException(remaining + " records of the backlog did not arrive");
            }
            for (var record : records) {
                bytes += record.serializedValueSize();
            }
            remaining -= records.count();
        }

        long elapsedNs = System.nanoTime() - beganNs;
        consumer.close(PROMPTLY);
        return bytes + " " + elapsedNs;
    }
}
