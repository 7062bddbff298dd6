import jakarta.jms.*;
import java.util.*;
import java.util.concurrent.*;
import org.apache.qpid.jms.JmsConnectionFactory;
import org.springframework.jms.core.JmsTemplate;

/** Ordinary JMS code with default settings. Arguments: the name of a scenario, the server's URL, and a destination. */
public class Scenarios {
    static final long TIMEOUT_MS = 120_000;
    static ConnectionFactory factory;
    static String name;

    public static void main(String[] arguments) {
        factory = new JmsConnectionFactory("guest", "guest", arguments[1]);
        name = arguments[2];
        try {
            Scenarios.class.getDeclaredMethod(arguments[0]).invoke(null);
        } catch (ReflectiveOperationException error) {
            error.printStackTrace();
            System.exit(1);
        }
        System.exit(0);
    }

    static void check(Object expected, Object actual) {
        if (!Objects.equals(expected, actual)) {
            throw new AssertionError("expected " + expected + ", but got " + actual);
        }
    }

    /** Checks that an action fails with this type of exception, and with this text in its message. */
    static void fails(Class<? extends Exception> type, String text, Runnable action) {
        try {
            action.run();
        } catch (RuntimeException error) {
            if (type.isInstance(error) && error.getMessage().contains(text)) {
                return;
            }
            throw error;
        }
        throw new AssertionError("expected an error with: " + text);
    }

    static String next(JMSConsumer consumer) {
        return consumer.receiveBody(String.class, TIMEOUT_MS);
    }

    static JMSContext context(String clientId) {
        var context = factory.createContext();
        context.setClientID(clientId);
        return context;
    }

    /** Each `receive` opens a connection, prefetches everything, and takes one message. */
    static void templateSendsAndReceives() {
        var template = new JmsTemplate(factory);
        for (int number = 0; number < 8; number++) {
            template.convertAndSend(name, number);
        }
        for (int number = 0; number < 8; number++) {
            check(number, template.receiveAndConvert(name));
        }
    }

    static void prefetchedMessagesAreNotRedelivered() throws JMSException {
        var template = new JmsTemplate(factory);
        for (int number = 0; number < 8; number++) {
            template.convertAndSend(name, number);
        }
        for (int number = 0; number < 8; number++) {
            var message = template.receive(name);
            check(false, message.getJMSRedelivered());
            check(1, message.getIntProperty("JMSXDeliveryCount"));
        }
    }

    static void templateSendsRequests() throws JMSException {
        try (var server = factory.createContext()) {
            server.createConsumer(server.createQueue(name)).setMessageListener(request -> {
                try {
                    server.createProducer().send(request.getJMSReplyTo(), request.getBody(String.class) + "!");
                } catch (JMSException error) {
                    throw new AssertionError(error);
                }
            });

            var template = new JmsTemplate(factory);
            for (var text : List.of("a", "b", "c")) {
                var reply = template.sendAndReceive(name, session -> session.createTextMessage(text));
                check(text + "!", reply.getBody(String.class));
            }
        }
    }

    static void unacknowledgedMessageIsRedelivered() throws JMSException {
        new JmsTemplate(factory).convertAndSend(name, "job");
        for (int count = 1; count <= 3; count++) {
            try (var context = factory.createContext(JMSContext.CLIENT_ACKNOWLEDGE)) {
                var message = context.createConsumer(context.createQueue(name)).receive(TIMEOUT_MS);
                check(count, message.getIntProperty("JMSXDeliveryCount"));
            }
        }
    }

    static void temporaryQueueKeepsMessagesForItsConnection() throws JMSException {
        try (var owner = factory.createContext(); var other = factory.createContext()) {
            var queue = owner.createTemporaryQueue();
            other.createProducer().send(queue, "a").send(queue, "b");
            for (var text : List.of("a", "b")) {
                try (var consumer = owner.createConsumer(queue)) {
                    check(text, next(consumer));
                }
            }
            try (var consumer = owner.createConsumer(queue)) {
                check(null, consumer.receiveNoWait());
            }

            var byName = other.createQueue(queue.getQueueName());
            fails(JMSRuntimeException.class, "resource-locked", () -> other.createConsumer(byName));
            queue.delete();
        }
    }

    static void temporaryTopicReachesEverySubscriber() throws JMSException {
        try (var owner = factory.createContext(); var other = factory.createContext()) {
            var topic = owner.createTemporaryTopic();
            other.createProducer().send(topic, "too early");
            var consumers = List.of(owner.createConsumer(topic), owner.createConsumer(topic));
            other.createProducer().send(topic, "news");
            for (var consumer : consumers) {
                check("news", consumer.receiveBodyNoWait(String.class));
            }
        }
    }

    static void subscriberComesBeforeItsTopic() {
        try (var context = factory.createContext()) {
            var topic = context.createTopic(name);
            var consumer = context.createConsumer(topic);
            context.createProducer().send(topic, "first");
            check("first", next(consumer));
        }
    }

    static void durableSubscriptionLastsUntilUnsubscribed() {
        try (var publisher = factory.createContext()) {
            var topic = publisher.createTopic(name);
            publisher.createProducer().send(topic, "too early");
            for (var client : List.of("a", "b")) {
                try (var context = context(client)) {
                    context.createDurableConsumer(topic, name);
                }
            }

            publisher.createProducer().send(topic, "1").send(topic, "2");
            for (var client : List.of("a", "b")) {
                for (var text : List.of("1", "2")) {
                    try (var context = context(client); var consumer = context.createDurableConsumer(topic, name)) {
                        check(text, next(consumer));
                    }
                }
            }

            try (var context = context("a")) {
                publisher.createProducer().send(topic, "before unsubscribing");
                context.unsubscribe(name);
                fails(InvalidDestinationRuntimeException.class, "no durable subscription", () -> context.unsubscribe(name));

                var consumer = context.createDurableConsumer(topic, name);
                publisher.createProducer().send(topic, "after");
                check("after", next(consumer));
            }
        }
    }

    static void durableSubscriptionMovesToAnotherTopic() {
        try (var context = context("mover")) {
            var first = context.createTopic(name);
            var second = context.createTopic(name + "-second");
            context.createDurableConsumer(first, name).close();
            context.createProducer().send(first, "for the old subscription");
            context.createDurableConsumer(second, name).close();

            var consumer = context.createDurableConsumer(first, name);
            context.createProducer().send(first, "new");
            check("new", next(consumer));
        }
    }

    static void sharedSubscriptionsDivideTheirMessages() throws Exception {
        try (var left = factory.createContext(); var right = factory.createContext(); var publisher = factory.createContext()) {
            var topic = publisher.createTopic(name);
            var received = new LinkedBlockingQueue<String>();
            var consumers = new ArrayList<JMSConsumer>();
            for (var context : List.of(left, right)) {
                consumers.add(context.createSharedDurableConsumer(topic, name));
                consumers.getLast().setMessageListener(message -> received.add("durable " + text(message)));
                consumers.add(context.createSharedConsumer(topic, name));
                consumers.getLast().setMessageListener(message -> received.add("volatile " + text(message)));
            }

            var expected = new TreeSet<String>();
            for (int number = 0; number < 10; number++) {
                publisher.createProducer().send(topic, "" + number);
                expected.addAll(List.of("durable " + number, "volatile " + number));
            }
            while (!expected.isEmpty()) {
                check(true, expected.remove(received.take()));
            }

            fails(JMSRuntimeException.class, "while it has consumers", () -> publisher.unsubscribe(name));
            consumers.forEach(JMSConsumer::close);
            check(List.of(), List.copyOf(received));

            // Only the durable subscription keeps what arrives without a consumer.
            publisher.createProducer().send(topic, "kept");
            try (var durable = left.createSharedDurableConsumer(topic, name); var other = left.createSharedConsumer(topic, name)) {
                publisher.createProducer().send(topic, "new");
                check("kept", next(durable));
                check("new", next(other));
            }
            publisher.unsubscribe(name);
        }
    }

    static String text(Message message) {
        try {
            return message.getBody(String.class);
        } catch (JMSException error) {
            throw new AssertionError(error);
        }
    }

    static void errorsNameTheSetting() {
        try (var context = factory.createContext()) {
            var topic = context.createTopic(name);
            fails(JMSRuntimeException.class, "messageSelector", () -> context.createConsumer(context.createQueue(name), "a = 1"));
            fails(JMSRuntimeException.class, "noLocal=false", () -> context.createConsumer(topic, null, true));
        }
        try (var context = factory.createContext(JMSContext.SESSION_TRANSACTED)) {
            fails(JMSRuntimeException.class, "CLIENT_ACKNOWLEDGE", () -> context.createProducer().send(context.createQueue(name), "x"));
        }
    }
}
