import java.nio.file.Files;
import java.nio.file.Path;
import org.apache.flink.table.api.EnvironmentSettings;
import org.apache.flink.table.api.TableEnvironment;

/** Runs exported views in a local Flink cluster, up to the ends of their topics. Prints the CPU milliseconds of each. */
public class RunScripts {
    static long cpuMs() {
        return ProcessHandle.current().info().totalCpuDuration().orElseThrow().toMillis();
    }

    public static void main(String[] files) throws Exception {
        for (var file : files) {
            var flink = TableEnvironment.create(EnvironmentSettings.inStreamingMode());
            flink.getConfig().set("parallelism.default", "1").set("restart-strategy.type", "none");
            for (var key : new String[] {"rest.bind-address", "jobmanager.bind-host", "taskmanager.bind-host"}) {
                flink.getConfig().set(key, "127.0.0.1");
            }
            long before = cpuMs();
            for (var statement : Files.readString(Path.of(file)).split(";\n+")) {
                if (statement.startsWith("SET ")) {
                    flink.getConfig().set(statement.split("'")[1], statement.split("'")[3]);
                } else {
                    flink.executeSql(statement.replace("'connector' =", "'scan.bounded.mode' = 'latest-offset', 'connector' =")).await();
                }
            }
            System.out.println(cpuMs() - before);
        }
        System.exit(0);
    }
}
