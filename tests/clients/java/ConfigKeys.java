import java.util.Collection;
import org.apache.kafka.coordinator.group.GroupConfig;
import org.apache.kafka.server.config.AbstractKafkaConfig;
import org.apache.kafka.storage.internals.log.LogConfig;

/** Prints every configuration key of Kafka as `KIND NAME`, also those that DescribeConfigs omits. */
public class ConfigKeys {
    public static void main(String[] args) {
        print("broker", AbstractKafkaConfig.CONFIG_DEF.names());
        print("topic", LogConfig.configKeys().keySet());
        print("group", GroupConfig.CONFIG_DEF.names());
    }

    private static void print(String kind, Collection<String> names) {
        for (String name : names) {
            System.out.println(kind + " " + name);
        }
    }
}
