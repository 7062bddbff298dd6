import java.util.Properties;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.StringSerializer;

/**
 * An idempotent producer of numbered records: Sequence BOOTSTRAP TOPIC PARTITIONS NAME. Its behaviour and output are
 * documented in tests/system/cluster/workload.py.
 */
public final class Sequence {
    private static volatile boolean stopping;

    public static void main(String[] args) throws InterruptedException {
        sun.misc.Signal.handle(new sun.misc.Signal("TERM"), signal -> stopping = true);
        int partitions = Integer.parseInt(args[2]);
        try (var producer = new KafkaProducer<>(config(args[0]), new StringSerializer(), new StringSerializer())) {
            for (int number = 0; !stopping; number++) {
                String value = args[3] + " " + number;
                for (int partition = 0; partition < partitions; partition++) {
                    producer.send(new ProducerRecord<>(args[1], partition, null, value), (at, error) ->
                        System.out.println(error == null ? "A " + at.partition() + " " + at.offset() + " " + value : "E " + error));
                }
                Thread.sleep(200);
            }
        }
    }

    private static Properties config(String bootstrap) {
        Properties config = new Properties();
        config.put("bootstrap.servers", bootstrap);
        config.put("enable.idempotence", true);
        config.put("acks", "all");
        config.put("request.timeout.ms", 5000);
        config.put("delivery.timeout.ms", 600_000);
        config.put("max.block.ms", 600_000);
        config.put("reconnect.backoff.max.ms", 500);
        return config;
    }
}
