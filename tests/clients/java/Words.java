import java.util.Properties;
import java.util.regex.MatchResult;
import java.util.regex.Pattern;
import org.apache.kafka.common.serialization.Serdes;
import org.apache.kafka.streams.KafkaStreams;
import org.apache.kafka.streams.StreamsBuilder;
import org.apache.kafka.streams.errors.StreamsUncaughtExceptionHandler.StreamThreadExceptionResponse;

/**
 * Counts the words of a topic with Kafka Streams, exactly once:
 * Words BOOTSTRAP FROM TO STATE-DIRECTORY [GROUP-PROTOCOL [INSTANCE-ID]].
 */
public final class Words {
    private static final Pattern WORD = Pattern.compile("[A-Za-z]+");

    public static void main(String[] args) {
        var builder = new StreamsBuilder();
        builder.<String, String>stream(args[1])
            .flatMapValues(line -> WORD.matcher(line).results().map(MatchResult::group).toList())
            .groupBy((key, word) -> word)
            .count()
            .toStream()
            .mapValues(count -> Long.toString(count))
            .to(args[2]);
        var streams = new KafkaStreams(builder.build(), config(args));
        streams.setUncaughtExceptionHandler(error -> {
            error.printStackTrace();
            return StreamThreadExceptionResponse.SHUTDOWN_CLIENT;
        });
        // A static instance has to announce its departure, or else its successor is rejected.
        if (args.length > 5) {
            Runtime.getRuntime().addShutdownHook(new Thread(streams::close));
        }
        streams.start();
    }

    private static Properties config(String[] args) {
        Properties config = new Properties();
        config.put("bootstrap.servers", args[0]);
        config.put("application.id", args[2]);
        config.put("state.dir", args[3]);
        config.put("processing.guarantee", "exactly_once_v2");
        config.put("default.key.serde", Serdes.StringSerde.class);
        config.put("default.value.serde", Serdes.StringSerde.class);
        config.put("num.stream.threads", 2);
        config.put("auto.offset.reset", "earliest");
        if (args.length > 5) {
            config.put("group.instance.id", args[5]);
            // A transaction has to outlast the failover of its coordinator on a busy machine.
            config.put("transaction.timeout.ms", 240_000);
        }
        if (args.length > 4) {
            config.put("group.protocol", args[4]);
            return config;
        }
        // Detect a killed member quickly.
        config.put("session.timeout.ms", 6000);
        config.put("heartbeat.interval.ms", 500);
        config.put("reconnect.backoff.max.ms", 500);
        return config;
    }
}
