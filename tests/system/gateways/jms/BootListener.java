import jakarta.jms.ConnectionFactory;
import org.apache.qpid.jms.JmsConnectionFactory;
import org.springframework.beans.factory.annotation.Value;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.context.annotation.Bean;
import org.springframework.jms.annotation.JmsListener;

/** A Spring Boot application that replies to each message of `--queue` at `--url` with its text in upper case, or fails. */
@EnableAutoConfiguration
public class BootListener {
    public static void main(String[] arguments) {
        SpringApplication.run(BootListener.class, arguments);
    }

    @Bean
    static ConnectionFactory connectionFactory(@Value("${url}") String url) {
        return new JmsConnectionFactory("guest", "guest", url);
    }

    @JmsListener(destination = "${queue}")
    public String listen(String text) {
        if (text.equals("poison")) {
            throw new IllegalArgumentException(text);
        }
        return text.toUpperCase();
    }
}
