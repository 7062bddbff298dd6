"""The clients of the scenarios: kcat as the producer and for metadata, and the command line for the rest."""

import itertools
import json
import subprocess
import threading

from system.harness.cli import BINARY
from system.harness.tools import run
from system.harness.waiting import wait_until


class Clients:
    def __init__(self, bootstrap, properties=()):
        self.options = ["-b", bootstrap, *(word for each in properties for word in ("-X", each))]

    def tailwater(self, *arguments):
        return run(BINARY, *arguments, *self.options)

    def metadata(self):
        return json.loads(run("kcat", "-L", "-J", "-m", "60", *self.options))

    def brokers(self):
        return sorted(each["name"] for each in self.metadata()["brokers"])

    def isrs(self, topic):
        (partitions,) = [each["partitions"] for each in self.metadata()["topics"] if each["topic"] == topic]
        return [{replica["id"] for replica in each["isrs"]} for each in partitions]

    def create_topic(self, topic, *options):
        self.tailwater("topics", "create", topic, "--partitions", "3", *options)

    def values(self, topic):
        return self.tailwater("consume", topic, "--offsets", "start:end").split()


class Producer:
    """An idempotent producer of about 50 numbered records a second, with acks=all."""

    def __init__(self, clients, topic, log):
        self.clients, self.topic, self.sent, self.stopping = clients, topic, [], threading.Event()
        command = ["kcat", "-P", "-E", "-t", topic, "-K:", "-X", "enable.idempotence=true", *clients.options]
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stderr=log.open("a"), text=True)
        self.thread = threading.Thread(target=self.send, daemon=True)
        self.thread.start()

    def send(self):
        with self.process.stdin as lines:
            for number in itertools.takewhile(lambda _: not self.stopping.wait(0.02), itertools.count()):
                self.sent.append(f"{number:0500}")
                print(f"{number}:{self.sent[-1]}", file=lines, flush=True)

    def wait_for_progress(self):
        """Waits until a record that is sent after this call can be read."""
        wanted = f"{len(self.sent) + 1:0500}"
        wait_until("a new record is committed", lambda: wanted in self.clients.values(self.topic), 180)

    def finish(self):
        """Stops, and checks that the topic has every record exactly once."""
        self.stopping.set()
        self.thread.join()
        assert self.process.wait(180) == 0, "the producer failed"
        stored = sorted(self.clients.values(self.topic))
        assert stored == self.sent, f"sent {len(self.sent)} records, but read {len(stored)}"
