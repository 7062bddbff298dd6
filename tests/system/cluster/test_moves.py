"""Stock clients produce and consume while their partitions move between shards all the time."""

import contextlib
import itertools
import json
import math
from concurrent.futures import ThreadPoolExecutor

import pytest
from confluent_kafka import OFFSET_BEGINNING, Consumer, Producer, TopicPartition

from system.harness.cluster import StableCluster, TwoShardBroker
from system.harness.installation import CLASSPATH, JAVA
from system.harness.metrics import Scrape
from system.harness.process import TIMEOUT_S, Process

PARTITIONS = 6
WIDTHS = [3, 1, 2, 1] * 5


class ThreeShardBroker(TwoShardBroker):
    shapes = ((None, 3),)


class UnequalCluster(StableCluster):
    shapes = (("glommio", 3), ("uring", 2), ("epoll", 3))


class Clients:
    """A Java producer, and librdkafka's producer and consumer. librdkafka neither retries nor is idempotent, so it
    reports every error, and nothing would repair a duplicate or a reordering."""

    def __init__(self, deployment, topic, stack):
        self.topic, self.errors = topic, []
        self.sent = 0  # librdkafka's records in each partition
        self.consumed = [[] for _ in range(PARTITIONS)]
        common = {"bootstrap.servers": deployment.bootstrap, "error_cb": self.errors.append}
        self.producer = Producer({**common, "enable.idempotence": False, "retries": 0, "linger.ms": 0})
        self.consumer = stack.enter_context(
            contextlib.closing(Consumer({**common, "group.id": "unused", "enable.auto.commit": False}))
        )
        self.consumer.assign([TopicPartition(topic, index, OFFSET_BEGINNING) for index in range(PARTITIONS)])

        self.java = Process(deployment.work / "java.log")
        stack.callback(self.java.kill)
        self.java.spawn(*JAVA, "-cp", CLASSPATH, "Sequence", deployment.bootstrap, topic, PARTITIONS, "java")

    def step(self):
        """Sends one record to each partition, and consumes for a moment."""
        for index in range(PARTITIONS):
            value = f"librdkafka {self.sent}"
            self.producer.produce(self.topic, value, partition=index, on_delivery=self._note_delivery)
        self.sent += 1
        self.producer.poll(0)
        self.consume()

    def consume(self):
        for message in self.consumer.consume(1000, 0.005):
            assert not message.error(), message.error()
            self.consumed[message.partition()].append(message.value().decode())

    def stop(self):
        """Stops the producers, and returns how many records of each client a partition must have."""
        assert self.producer.flush(TIMEOUT_S) == 0
        self.java.process.terminate()
        self.java.wait_for_exit()
        lines = self.java.log.read_text().splitlines()
        self.errors += [line for line in lines if line.startswith("E ")]
        return {"librdkafka": self.sent, "java": sum(line.startswith("A 0 ") for line in lines)}

    def _note_delivery(self, error, _):
        if error:
            self.errors.append(error)


def change_widths(deployment):
    """Gives the topic each of `WIDTHS` in turn, and waits until its partitions have moved on the first node."""
    node = deployment.running()[0]
    topic = {"resource_type": 2, "resource_name": "moving"}

    def used_shards():
        response = node.call(32, 4, {"resources": [{**topic, "configuration_keys": ["shard.placement"]}]})
        [entry] = response["results"][0]["configs"]
        return len(set(json.loads(entry["value"])["shards"].values()))

    for width in WIDTHS:
        change = {"name": "shard.width", "config_operation": 0, "value": str(width)}
        assert node.call(44, 1, {"resources": [{**topic, "configs": [change]}]})["responses"][0]["error_code"] == 0
        deployment.wait(f"the topic is on {width} shards", lambda width=width: used_shards() == width)


@pytest.mark.parametrize("kind", [ThreeShardBroker, UnequalCluster])
def test_clients_do_not_notice_moves(deploy, kind):
    with deploy("moves", kind) as deployment, contextlib.ExitStack() as stack:
        nodes = deployment.start().running()
        deployment.create_topic("moving", PARTITIONS)
        deployment.wait_until_replicated()
        clients = Clients(deployment, "moving", stack)

        def has_java_records():
            clients.consume()
            return all("java 0" in values for values in clients.consumed)

        def request_errors():
            scrapes = [Scrape(node.admin) for node in nodes]
            return [
                scrape.values("request_errors_total", api=api) for scrape in scrapes for api in ("Produce", "Fetch")
            ]

        deployment.wait("the Java producer has started", has_java_records)
        errors_before = request_errors()
        with ThreadPoolExecutor() as executor:
            moving = executor.submit(change_widths, deployment)
            while not moving.done():
                clients.step()
            moving.result()

        produced = clients.stop()

        def has_consumed_all():
            clients.consume()
            return all(len(values) >= sum(produced.values()) for values in clients.consumed)

        assert not clients.errors and request_errors() == errors_before
        deployment.wait("all records are consumed", has_consumed_all)
        for values, (name, count) in itertools.product(clients.consumed, produced.items()):
            assert [value for value in values if value.startswith(name)] == [f"{name} {n}" for n in range(count)]

        pauses_us = sorted(row["pause_us"] for row in deployment.cli.rows("top", "--by", "move", "--once"))
        assert len(pauses_us) >= len(WIDTHS)
        p50, p99 = (pauses_us[math.ceil(len(pauses_us) * part) - 1] / 1000 for part in (0.5, 0.99))
        print(f"{len(pauses_us)} moves, {produced} records per partition; pause: p50 {p50:.1f} ms, p99 {p99:.1f} ms")
