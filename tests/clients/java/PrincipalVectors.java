import com.fasterxml.jackson.databind.ObjectMapper;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.Base64;
import java.util.List;
import javax.security.auth.x500.X500Principal;
import org.apache.kafka.common.security.ssl.SslPrincipalMapper;

/**
 * Rewrites the last element of each line of the test vectors in src/security/testdata with Java's result.
 *
 * <p>java -cp "$(tests/clients/jars)/*" tests/clients/java/PrincipalVectors.java src/security/testdata/*.jsonl
 *
 * <p>A line is [rules, distinguished name, principal or null], or [subject as Base64 DER, distinguished name].
 * Use Java 25: version 17 decodes BMPString and TeletexString as UTF-8.
 */
public class PrincipalVectors {
    public static void main(String[] files) throws Exception {
        ObjectMapper json = new ObjectMapper();
        for (String file : files) {
            List<String> lines = new ArrayList<>();
            for (String line : Files.readAllLines(Path.of(file))) {
                String[] vector = json.readValue(line, String[].class);
                vector[vector.length - 1] = vector.length == 2
                    ? new X500Principal(Base64.getDecoder().decode(vector[0])).getName()
                    : principal(vector[0], vector[1]);
                lines.add(json.writeValueAsString(vector));
            }
            Files.write(Path.of(file), lines);
        }
    }

    private static String principal(String rules, String name) {
        try {
            return SslPrincipalMapper.fromRules(rules).getName(name);
        } catch (Exception rejected) {
            return null;
        }
    }
}
