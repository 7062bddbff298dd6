"""The environment of one exactly-once test: a dedicated broker, the test's Java processes, and an output reader."""
import signal
import subprocess
import time

import brokers
from confluent_kafka import Consumer, KafkaException, Producer, TopicPartition
from lane import PARTITIONS

# These JVMs are restarted repeatedly, so optimize for startup time.
JAVA = ["java", "-Xmx512m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1"]
QUIET_MAX_S = 90
END = b"the end"


class TestEnv:
    def __init__(self, world, classes):
        self.world = world
        self.classpath = f"{classes}:{brokers.jars()}"
        self.programs = {}
        self.errors = open(world.work / "errors", "ab")

    def java(self, name, *words):
        """Starts a Java main class with arguments, and registers the process as `name`."""
        command = [*JAVA, "-cp", self.classpath, *map(str, words)]
        self.programs[name] = subprocess.Popen(command, stdout=self.errors, stderr=self.errors)

    def tool(self, name, *words):
        """Runs one of Kafka's command-line tools and returns its output."""
        command = [*JAVA, "-cp", self.classpath, f"org.apache.kafka.tools.{name}", *map(str, words)]
        ended = subprocess.run(command, timeout=120, capture_output=True, text=True)
        assert ended.returncode == 0, f"{name} {words} exited with status {ended.returncode}: {ended.stdout}{ended.stderr}"
        return ended.stdout

    def kill(self, name):
        program = self.programs.pop(name)
        program.kill()
        program.wait()

    def leave(self, *names):
        """Sends SIGTERM to the processes and expects a clean exit."""
        for name in names:
            self.programs[name].send_signal(signal.SIGTERM)
        for name in names:
            status = self.programs.pop(name).wait(60)
            # A JVM that has just started has no signal handler yet, so the signal kills it.
            assert status in (0, 128 + signal.SIGTERM, -signal.SIGTERM), f"{name} exited with status {status}"

    def restart_broker(self):
        self.world.kill()
        self.world.start()

    def fill(self, topic, lines):
        """Produces line N to partition N modulo the partition count, with N as the key."""
        producer = Producer({"bootstrap.servers": self.world.address, "enable.idempotence": True, "linger.ms": 5})
        for number, line in enumerate(lines):
            while True:
                try:
                    producer.produce(topic, line.encode(), str(number), partition=number % PARTITIONS)
                    break
                except BufferError:
                    producer.poll(1)
        assert producer.flush(60) == 0, "records were not acknowledged"

    def read(self, topic, partitions=PARTITIONS):
        """Yields committed messages as they arrive, in possibly empty lists, up to the sentinels written by `end`."""
        config = {"bootstrap.servers": self.world.address, "group.id": "unused", "enable.auto.commit": False}
        more = {"isolation.level": "read_committed", "reconnect.backoff.max.ms": 500, "fetch.wait.max.ms": 100}
        consumer = Consumer({**config, **more, "log_level": 2})
        consumer.assign([TopicPartition(topic, partition, 0) for partition in range(partitions)])
        ended, last = 0, time.monotonic()
        while ended < partitions:
            got = consumer.consume(10_000, 0.2)
            for message in got:
                if message.error() is not None and not message.error().retriable():
                    raise KafkaException(message.error())
            got = [message for message in got if message.error() is None]
            last = time.monotonic() if got else last
            assert time.monotonic() < last + QUIET_MAX_S, f"no output for {QUIET_MAX_S} s"
            for name, program in self.programs.items():
                assert program.poll() is None, f"{name} exited with status {program.returncode}"
            ended += sum(message.key() == END for message in got)
            yield [message for message in got if message.key() != END]
        consumer.close()

    def end(self, topic, partitions=PARTITIONS):
        """Writes an end sentinel to each partition. No transaction may remain open before it."""
        producer = Producer({"bootstrap.servers": self.world.address})
        for partition in range(partitions):
            producer.produce(topic, None, END, partition=partition)
        assert producer.flush(60) == 0, "records were not acknowledged"

    def log_tails(self):
        self.errors.flush()
        tails = [(self.world.work / name).read_text(errors="replace").splitlines()[-25:] for name in ("errors", "broker.log")]
        return "\n".join(["end of the application log:", *tails[0], "end of the broker log:", *tails[1]])

    def close(self):
        for name in list(self.programs):
            self.kill(name)
        self.world.close()
        self.errors.close()
