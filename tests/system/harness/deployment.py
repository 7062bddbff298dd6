"""The base class of these tests: a broker, and services processes for it."""
import contextlib
import json
import os
import signal
import subprocess
import tempfile
import unittest
from pathlib import Path

import brokers
from cli import BINARY, Cli
from confluent_kafka import Consumer, KafkaError, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic
from stack import DISCONNECTED, authority, local_url, request, unique
from waiting import wait_until

# Set by `run` before it imports the tests.
RUNS_SLOW = USES_KAFKA = False


def slow(test):
    """Marks a test or a class that only `run --all` runs."""
    return unittest.skipUnless(RUNS_SLOW, "needs --all")(test)


def tailwater_only(test):
    """Marks a test or a class that needs a feature of Tailwater's broker."""
    return unittest.skipIf(USES_KAFKA, "not for Apache Kafka")(test)


def encoded(value):
    return value if value is None or isinstance(value, (bytes, str)) else json.dumps(value)


class Service:
    """A `tailwater services` process with the console, the registry and the analytics service."""

    def __init__(self, work, flags, environment=None, ca=None):
        scheme = "https" if ca else "http"
        self.url, self.registry, self.console = local_url(scheme), local_url(scheme), local_url()
        self.postgres_port, self.ca = brokers.free_port(), ca
        self.directory = work / unique("analytics")
        self.log = self.directory.with_suffix(".log")
        self.environment = {**os.environ, **(environment or {})}
        self.words = [BINARY, "services", "--services", "console,registry,analytics", *flags]
        self.words += ["--console", authority(self.console), "--registry", authority(self.registry), "--analytics", authority(self.url)]
        self.words += ["--analytics-postgres", f"127.0.0.1:{self.postgres_port}", "--analytics-dir", self.directory]

    def start(self):
        with self.log.open("a") as log:
            self.process = subprocess.Popen(list(map(str, self.words)), env=self.environment, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=log)

        def is_ready(url):
            assert self.process.poll() is None, self.log.read_text()
            with contextlib.suppress(*DISCONNECTED):
                return request("GET", f"{url}/ready", ca=self.ca).status == 200

        wait_until("the services are ready", lambda: is_ready(self.url) and is_ready(self.registry), 120)

    def kill(self):
        self.process.kill()
        self.process.wait()

    def restart(self):
        """Kills the process and starts it again. It keeps its jobs."""
        self.kill()
        self.start()

    def suspend(self):
        self.process.send_signal(signal.SIGSTOP)

    def wake(self):
        self.process.send_signal(signal.SIGCONT)

    def close(self):
        self.kill()
        assert "panic in a service" not in self.log.read_text(), self.log.read_text()[-8000:]

    def request(self, method, path, body=None, user=None, headers=None):
        """Sends a request as `user`, which is NAME:PASSWORD, and returns a `stack.Response`."""
        return request(method, self.url + path, body, headers, user, self.ca)

    def wait_for_job(self, kind, name, condition, user=None, seconds=120):
        """Waits until `condition` holds for a job of the kind "sinks" or "indexes", and returns the job."""

        def matching():
            response = self.request("GET", f"/v1/{kind}/{name}", user=user)
            return response.status != 503 and condition(job := response.ok()) and job

        try:
            return wait_until(f"{name} has the expected status", matching, seconds)
        except TimeoutError as error:
            raise TimeoutError(f"{error}: {self.request('GET', f'/v1/{kind}/{name}', user=user).body}") from None

    def wait_for_state(self, kind, name, state, says="", **options):
        """Waits for a state, with an error that contains `says`."""
        return self.wait_for_job(kind, name, lambda job: job["status"]["state"] == state and says in (job["status"]["error"] or ""), **options)

    def wait_until_caught_up(self, kind, name, **options):
        """Waits until a job has committed all that has been produced."""

        def is_caught_up(job):
            status = job["status"]
            assert status["state"] != "failed", status
            return status["state"] == "running" and all(one["committed_offset"] == one["end_offset"] for one in status["partitions"])

        return self.wait_for_job(kind, name, is_caught_up, **options)


class Case(unittest.TestCase):
    """Tests that share a broker and one `service`. Clients of `bootstrap` need no password and may do everything."""

    # Whether the service uses a second listener with SASL and ACLs. `root` is then a user who may do everything.
    is_secured = False
    # Further flags, in which {work} stands for the temporary directory.
    broker_flags = service_flags = ()
    service_environment = None

    @classmethod
    def setUpClass(cls):
        cls.work = Path(cls.enterClassContext(tempfile.TemporaryDirectory(ignore_cleanup_errors=True)))
        cls.secrets = cls.work / "secrets"
        cls.secrets.mkdir()
        if cls.is_secured:
            cls.broker, cls.bootstrap, cls.sasl_bootstrap = brokers.start_with_acls(brokers.start_kafka if USES_KAFKA else brokers.start_ours, cls.work)
        elif USES_KAFKA:
            cls.broker, cls.bootstrap = brokers.start_kafka(cls.work, ["offsets.topic.num.partitions=1", "transaction.state.log.num.partitions=1"])
        else:
            cls.broker, cls.bootstrap = brokers.start_ours(cls.work, ["--shards", "1", "--memory", "128MiB", "--wal-size", "32MiB", *cls.expand(cls.broker_flags)])
        cls.addClassCleanup(cls.kill_broker)
        brokers.wait_port(cls.broker, cls.bootstrap, 180)
        cls.admin = AdminClient({"bootstrap.servers": cls.bootstrap, "log_level": 0})
        cls.addClassCleanup(delattr, cls, "admin")
        cls.cli = Cli("tailwater", cls.bootstrap, str(cls.work))
        cls.connection_flags = cls.secure() if cls.is_secured else ["-b", cls.bootstrap]
        cls.service = cls.new_service(*cls.expand(cls.service_flags))
        cls.addClassCleanup(cls.service.close)
        cls.service.start()

    @classmethod
    def expand(cls, flags):
        return [flag.format(work=cls.work) for flag in flags]

    @classmethod
    def secure(cls):
        """Creates the services' users with the documented permissions. Returns the flags for the SASL listener."""
        registry = cls.user("registry", "topic:_schemas=create,read,write,describe-configs", "transactional-id:tailwater-registry-_schemas=write")
        analytics = cls.user("analytics", "topic:_tailwater_jobs=create,read,write,describe-configs", "user:*=create-tokens")
        cls.root = cls.user("root", "cluster=all", "topic:*=all", "group:*=all", "transactional-id:*=all")
        identities = ["--registry-client-config", cls.properties(registry), "--analytics-client-config", cls.properties(analytics)]
        return ["-b", cls.sasl_bootstrap, "-X", "security.protocol=SASL_PLAINTEXT", "-X", "sasl.mechanism=SCRAM-SHA-256", *identities]

    @classmethod
    def new_service(cls, *flags, ca=None):
        return Service(cls.work, [*cls.connection_flags, "--analytics-secrets-dir", cls.secrets, *flags], cls.service_environment, ca)

    def start_service(self, *flags, ca=None):
        """Starts another instance until the end of this test. Jobs may be assigned to it for 10 more seconds."""
        service = self.new_service(*flags, ca=ca)
        self.addCleanup(service.close)
        service.start()
        return service

    @classmethod
    def kill_broker(cls):
        cls.broker.kill()
        cls.broker.wait()

    @classmethod
    def restart_broker(cls):
        cls.kill_broker()
        cls.broker = subprocess.Popen(cls.broker.args, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        brokers.wait_port(cls.broker, cls.bootstrap, 180)

    @classmethod
    def user(cls, name, *grants):
        """Creates a user with grants of the form RESOURCE=OPERATIONS. Returns NAME:PASSWORD."""
        password = unique("password")
        cls.cli.run("users", "add", name, stdin=password.encode())
        for resource, operations in (grant.split("=") for grant in grants):
            cls.cli.run("acls", "allow", name, operations, resource)
        return f"{name}:{password}"

    @classmethod
    def properties(cls, user, path=None):
        """Writes a client properties file for NAME:PASSWORD."""
        name, password = user.split(":")
        path = path or cls.work / f"{name}.properties"
        path.write_text(f"security.protocol=SASL_PLAINTEXT\nsasl.mechanism=SCRAM-SHA-256\nsasl.username={name}\nsasl.password={password}\n")
        path.chmod(0o600)
        return path

    @classmethod
    def topic(cls, partitions=1, configs=None, name=None):
        """Creates a topic, by default with a name that needs no quotes in SQL."""
        name = name or unique("orders").replace("-", "_")
        cls.admin.create_topics([NewTopic(name, partitions, config=configs or {})])[name].result()
        wait_until("the topic exists", lambda: name in cls.admin.list_topics(timeout=60).topics)
        return name

    @classmethod
    def delete_topic(cls, name):
        cls.admin.delete_topics([name])[name].result()
        wait_until("the topic is gone", lambda: name not in cls.admin.list_topics(timeout=60).topics)

    @classmethod
    def delete_records(cls, topic, before, partition=0):
        for deleted in cls.admin.delete_records([TopicPartition(topic, partition, before)]).values():
            deleted.result()

    @classmethod
    def producer(cls, configs=None):
        return Producer({"bootstrap.servers": cls.bootstrap, "enable.idempotence": True, "queue.buffering.max.messages": 0, "log_level": 0, **(configs or {})})

    @classmethod
    def produce(cls, topic, values, **options):
        """Sends values, or (key, value) pairs, as JSON unless they are text, bytes or None. `options` apply to each record."""
        # Getting a producer ID would take librdkafka half a second.
        producer, errors = cls.producer({"enable.idempotence": False, "max.in.flight": 1}), []
        producer.list_topics(topic, timeout=60)
        for item in values:
            key, value = item if isinstance(item, tuple) else (None, item)
            producer.produce(topic, encoded(value), encoded(key), on_delivery=lambda error, _: error and errors.append(error), **options)
        assert producer.flush(120) == 0 and not errors, errors

    @classmethod
    def consume(cls, topic, partition=0):
        """Returns all committed messages of a partition."""
        configs = {"bootstrap.servers": cls.bootstrap, "group.id": "unused", "enable.auto.commit": False, "enable.partition.eof": True, "fetch.wait.max.ms": 10}
        with contextlib.closing(Consumer({**configs, "auto.offset.reset": "earliest"})) as consumer:
            consumer.assign([TopicPartition(topic, partition, 0)])
            messages = []
            while not (message := consumer.poll(60)).error():
                messages.append(message)
            if message.error().code() != KafkaError._PARTITION_EOF:
                raise KafkaException(message.error())
            return messages
