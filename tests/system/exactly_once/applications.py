"""The Java processes of one exactly-once test, their input, and a reader of their output."""

import signal
import subprocess
import time

from confluent_kafka import Consumer, KafkaException, Producer, TopicPartition

from system.harness.group import PARTITIONS
from system.harness.installation import CLASSPATH, JAVA
from system.harness.process import Process

QUIET_MAX_S = 90
END = b"the end"


class Applications:
    def __init__(self, broker):
        self.broker = broker
        self.programs = {}  # the running processes by name

    def java(self, name, *words, classpath=CLASSPATH):
        """Starts a Java main class with arguments, and registers the process as `name`."""
        self.programs[name] = program = Process(self.broker.work / f"{name}.log")
        self.broker.cleanup.callback(program.kill)
        program.spawn(*JAVA, "-Xmx512m", "-cp", classpath, *words)

    def tool(self, name, *words):
        """Runs one of Kafka's command-line tools and returns its output."""
        command = [*JAVA, "-cp", CLASSPATH, f"org.apache.kafka.tools.{name}", *map(str, words)]
        ended = subprocess.run(command, timeout=120, capture_output=True, text=True)
        assert ended.returncode == 0, (
            f"{name} {words} exited with status {ended.returncode}: {ended.stdout}{ended.stderr}"
        )
        return ended.stdout

    def kill(self, name):
        self.programs.pop(name).kill()

    def leave(self, *names):
        """Sends SIGTERM to the processes and expects a clean exit."""
        for name in names:
            self.programs[name].process.terminate()
        for name in names:
            status = self.programs.pop(name).wait_for_exit()
            # A JVM that has just started has no signal handler yet, so the signal kills it.
            assert status in (0, 128 + signal.SIGTERM, -signal.SIGTERM), f"{name} exited with status {status}"

    def fill(self, topic, lines):
        """Produces line N to partition N modulo the partition count, with N as the key."""
        producer = Producer({"bootstrap.servers": self.broker.bootstrap, "enable.idempotence": True, "linger.ms": 5})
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
        config = {"bootstrap.servers": self.broker.bootstrap, "group.id": "unused", "enable.auto.commit": False}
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
            for program in self.programs.values():
                program.check_alive()
            ended += sum(message.key() == END for message in got)
            yield [message for message in got if message.key() != END]
        consumer.close()

    def end(self, topic, partitions=PARTITIONS):
        """Writes an end sentinel to each partition. No transaction may remain open before it."""
        producer = Producer({"bootstrap.servers": self.broker.bootstrap})
        for partition in range(partitions):
            producer.produce(topic, None, END, partition=partition)
        assert producer.flush(60) == 0, "records were not acknowledged"
