"""What a test can do with any brokers: Tailwater or Apache Kafka, one node or several."""

import contextlib
import functools
import json
import os
import subprocess
import time
import uuid

from confluent_kafka import Consumer, KafkaError, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

from system.harness import protocol
from system.harness.cli import Cli
from system.harness.installation import CLASSPATH, JAVA
from system.harness.ports import free_address
from system.harness.process import TIMEOUT_S
from system.harness.waiting import wait_until
from system.harness.web import DISCONNECTED

AUTHORIZER_CLASS = "org.apache.kafka.metadata.authorizer.StandardAuthorizer"
# Clients of the plaintext listener are super users; a SASL listener requires a password.
ACL_SETTINGS = {
    "authorizer.class.name": AUTHORIZER_CLASS,
    "super.users": "User:ANONYMOUS",
    "sasl.enabled.mechanisms": "SCRAM-SHA-256,SCRAM-SHA-512",
    "delegation.token.secret.key": os.urandom(16).hex(),
}


def unique(prefix):
    return f"{prefix}-{uuid.uuid4().hex[:8]}"


def encoded(value):
    return value if value is None or isinstance(value, (bytes, str)) else json.dumps(value)


class Deployment:
    """Brokers and related processes, with their files in `work`. Subclasses define `start` and `bootstrap`."""

    is_tailwater = True

    def __init__(self, work):
        self.work = work
        self.processes = []  # every `Process`, running or not
        self.settings, self.overrides = {}, {}  # the test's broker settings, and those of --set
        self.environment = {}  # variables for the processes that are added later
        self.data_dirs = {}  # by node ID, the data directories that are not in `work`
        self.secure = None  # the `secure` directory of `serve --secure`
        self.sasl_bootstrap = None  # see `enable_acls`
        self.listeners = {}  # a single broker's addresses besides `bootstrap`, by listener name
        self.monitors = []  # functions that raise if something has failed; called during every wait
        self.cleanup = contextlib.ExitStack()  # closed before the processes are killed

    def close(self):
        """Kills all processes, and fails if one has logged a panic or the loss of committed records."""
        self.cleanup.close()
        for process in reversed(self.processes):
            process.kill()
        for process in self.processes:
            process.check_log()

    def say(self, text):
        print(f"{time.strftime('%H:%M:%S', time.gmtime())} {text}", flush=True)

    def wait(self, what, condition):
        """Calls `wait_until`, but fails as soon as a process has exited. A failed connection counts as false."""

        def attempt():
            for process in self.processes:
                process.check_alive()
            for monitor in self.monitors:
                monitor()
            with contextlib.suppress(*DISCONNECTED, protocol.Closed):
                return condition()

        return wait_until(what, attempt, TIMEOUT_S, pause_max_s=0.2)

    def configure(self, settings):
        """Adds settings for the brokers that start later."""
        self.settings.update(settings)
        return self

    def setting_lines(self):
        return [f"{key}={value}" for key, value in {**self.settings, **self.overrides}.items()]

    def add_listener(self, name):
        """Gives a single broker another listener, and returns its address."""
        self.listeners[name] = free_address()
        return self.listeners[name]

    def listener_list(self):
        """Returns the value of Kafka's `listeners` for the clients of a single broker."""
        listeners = {"PLAINTEXT": self.bootstrap, **self.listeners}
        return ",".join(f"{name}://{address}" for name, address in listeners.items())

    def enable_acls(self):
        """Gives the brokers ACLs, and a SASL listener at `sasl_bootstrap`. Clients of `bootstrap` may do everything."""
        self.sasl_bootstrap = self.add_listener("SASL_PLAINTEXT")
        return self.configure(ACL_SETTINGS)

    @property
    def ca(self):
        return self.secure and self.secure / "ca.pem"

    @property
    def admin_flags(self):
        """The flags with which a command runs as the administrator."""
        return ["-F", self.secure / "client.properties"] if self.secure else []

    @functools.cached_property
    def cli(self):
        """The command line, for the brokers that exist at its first use."""
        cli = Cli("Tailwater" if self.is_tailwater else "Kafka", self.bootstrap, str(self.work))
        cli.environment.update(self.environment)
        return cli

    @functools.cached_property
    def admin(self):
        self.cleanup.callback(delattr, self, "admin")
        return AdminClient({"bootstrap.servers": self.bootstrap, "log_level": 0})

    @functools.cached_property
    def root(self):
        """The NAME:PASSWORD of a user who may do everything, or None without `enable_acls`."""
        return self.sasl_bootstrap and self.user(
            "root", "cluster=all", "topic:*=all", "group:*=all", "transactional-id:*=all"
        )

    def _run(self, words, stdin):
        done = subprocess.run(
            list(map(str, words)), input=stdin, capture_output=True, text=True, timeout=2 * TIMEOUT_S, check=False
        )
        with (self.work / "tools.log").open("a") as log:
            log.write(f"$ {' '.join(map(str, words))}\n{done.stdout}{done.stderr}")
        assert done.returncode == 0, f"{words} exited with status {done.returncode}: {done.stdout}{done.stderr}"
        return done.stdout

    def tool(self, name, *words):
        """Runs one of Kafka's tools, and returns its output."""
        return self._run(
            [*JAVA, "-cp", CLASSPATH, f"org.apache.kafka.tools.{name}", "--bootstrap-server", self.bootstrap, *words],
            "",
        )

    def java(self, name, *words):
        """Runs a program of tests/clients/java, whose first argument is the address, and returns its output."""
        return self._run([*JAVA, "-cp", CLASSPATH, name, self.bootstrap, *words], "")

    def user(self, name, *grants):
        """Creates a user with grants of the form RESOURCE=OPERATIONS. Returns NAME:PASSWORD."""
        password = unique("password")
        self.cli.run("users", "add", name, *self.admin_flags, stdin=password.encode())
        for resource, operations in (grant.split("=") for grant in grants):
            self.cli.run("acls", "allow", name, operations, resource, *self.admin_flags)
        return f"{name}:{password}"

    def properties(self, user, path=None):
        """Writes a client properties file for NAME:PASSWORD."""
        name, password = user.split(":")
        path = path or self.work / f"{name}.properties"
        security = f"SASL_SSL\nssl.ca.location={self.ca}" if self.secure else "SASL_PLAINTEXT"
        path.write_text(
            f"security.protocol={security}\nsasl.mechanism=SCRAM-SHA-256\nsasl.username={name}\nsasl.password={password}\n"
        )
        path.chmod(0o600)
        return path

    def topic(self, partitions=1, configs=None, name=None):
        """Creates a topic, by default with a name that needs no quotes in SQL."""
        name = name or unique("orders").replace("-", "_")
        self.admin.create_topics([NewTopic(name, partitions, config=configs or {})])[name].result()
        wait_until("the topic exists", lambda: name in self.admin.list_topics(timeout=60).topics)
        return name

    def dead_letter_topic(self, configs=None, name=None):
        """Creates a topic to which share groups may write their dead letters."""
        configs = {"errors.deadletterqueue.group.enable": "true", **(configs or {})}
        return self.topic(configs=configs, name=name or unique("dlq.orders"))

    def lift_protection(self, name):
        """Allows deleting a state topic or its records. Kafka has no such protection."""
        if self.is_tailwater:
            self.cli.run("topics", "alter", name, "-c", "deletion.protection=false", *self.admin_flags)

    def delete_topic(self, name):
        self.admin.delete_topics([name])[name].result()
        wait_until("the topic is gone", lambda: name not in self.admin.list_topics(timeout=60).topics)

    def delete_records(self, topic, before, partition=0):
        # librdkafka fails at once if it is still reconnecting after a restart of the broker.
        self.admin.list_topics(topic, timeout=60)
        for deleted in self.admin.delete_records([TopicPartition(topic, partition, before)]).values():
            deleted.result()

    def producer(self, configs=None):
        return Producer(
            {
                "bootstrap.servers": self.bootstrap,
                "enable.idempotence": True,
                "queue.buffering.max.messages": 0,
                "log_level": 0,
                **(configs or {}),
            }
        )

    def produce(self, topic, values, **options):
        """Sends values, or (key, value) pairs, as JSON unless they are text, bytes or None. `options` apply to each record."""
        # Getting a producer ID would take librdkafka half a second.
        producer, errors = self.producer({"enable.idempotence": False, "max.in.flight": 1}), []
        producer.list_topics(topic, timeout=60)
        for item in values:
            key, value = item if isinstance(item, tuple) else (None, item)
            producer.produce(
                topic,
                encoded(value),
                encoded(key),
                on_delivery=lambda error, _: error and errors.append(error),
                **options,
            )
        assert producer.flush(120) == 0 and not errors, errors

    def consume(self, topic, partition=0):
        """Returns all committed messages of a partition."""
        configs = {
            "bootstrap.servers": self.bootstrap,
            "group.id": "unused",
            "enable.auto.commit": False,
            "enable.partition.eof": True,
            "fetch.wait.max.ms": 10,
        }
        with contextlib.closing(Consumer({**configs, "auto.offset.reset": "earliest"})) as consumer:
            consumer.assign([TopicPartition(topic, partition, 0)])
            messages = []
            while not (message := consumer.poll(60)).error():
                messages.append(message)
            if message.error().code() != KafkaError._PARTITION_EOF:
                raise KafkaException(message.error())
            return messages
