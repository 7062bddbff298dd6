import java.time.Duration;
import java.util.List;
import java.util.Map;
import org.apache.kafka.clients.consumer.AcknowledgeType;
import org.apache.kafka.clients.consumer.KafkaShareConsumer;
import org.apache.kafka.common.serialization.StringDeserializer;

/**
 * A share consumer that releases every other record once, so that its acknowledgements are as large as possible:
 * ExplicitWorker BOOTSTRAP TOPIC RECORDS MAX_POLL_RECORDS. Fails if an acknowledgement fails. After accepting RECORDS
 * records, it prints the number of deliveries and the size of the largest poll.
 */
public final class ExplicitWorker {
    public static void main(String[] args) {
        Map<String, Object> config = Map.of(
                "bootstrap.servers", args[0],
                "group.id", args[1],
                "share.acknowledgement.mode", "explicit",
                "max.poll.records", args[3]);
        int unaccepted = Integer.parseInt(args[2]);
        int deliveries = 0;
        int largestPoll = 0;

        try (var consumer = new KafkaShareConsumer<>(config, new StringDeserializer(), new StringDeserializer())) {
            consumer.subscribe(List.of(args[1]));
            while (unaccepted > 0) {
                var records = consumer.poll(Duration.ofSeconds(1));
                deliveries += records.count();
                largestPoll = Math.max(largestPoll, records.count());
                for (var record : records) {
                    if (record.offset() % 2 == 1 && record.deliveryCount().orElseThrow() == 1) {
                        consumer.acknowledge(record, AcknowledgeType.RELEASE);
                    } else {
                        consumer.acknowledge(record, AcknowledgeType.ACCEPT);
                        unaccepted--;
                    }
                }
                for (var failure : consumer.commitSync().values()) {
                    if (failure.isPresent()) {
                        throw failure.get();
                    }
                }
            }
        }
        System.out.println(deliveries + " " + largestPoll);
    }
}
