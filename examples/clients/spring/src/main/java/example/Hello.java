package example;

import java.util.concurrent.CompletableFuture;
import org.springframework.boot.*;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.context.annotation.Bean;
import org.springframework.kafka.annotation.KafkaListener;
import org.springframework.kafka.core.KafkaTemplate;

@SpringBootApplication
public class Hello {
    private final CompletableFuture<String> received = new CompletableFuture<>();

    @KafkaListener(topics = "hello-spring", groupId = "hello-spring")
    void listen(String value) {
        received.complete(value);
    }

    @Bean
    ApplicationRunner send(KafkaTemplate<String, String> template) {
        return arguments -> {
            template.send("hello-spring", "hello").get();
            System.out.println(received.get());
        };
    }

    public static void main(String[] args) {
        SpringApplication.run(Hello.class, args).close();
    }
}
