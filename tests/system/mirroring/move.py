"""Migration test: producers and a consumer group move from the source cluster to its mirror, which is promoted."""

import itertools
from concurrent.futures import ThreadPoolExecutor

from confluent_kafka import Consumer, Producer
from confluent_kafka.admin import NewTopic

from system.harness.waiting import wait_until
from system.mirroring.sides import LINK, QUIET

TOPIC = "orders.moved"
CODECS = ["none", "gzip", "snappy", "lz4", "zstd"]
TRANSACTION = 2_000


class Producers:
    """One transactional producer per codec. Each record's key is its sequence number; every tenth record is a
    tombstone, and every seventh transaction is aborted.
    """

    def __init__(self, address, counts):
        settings = lambda codec: {
            "bootstrap.servers": address,
            "transactional.id": codec,
            "compression.type": codec,
            **QUIET,
        }
        self.producers, self.counts = [Producer(settings(codec)) for codec in CODECS], counts
        for producer in self.producers:
            producer.list_topics(TOPIC, 60)
            producer.init_transactions(120)

    def write(self, records):
        for _ in range(max(records // TRANSACTION, 1)):
            first = len(self.counts)
            producer, commits = self.producers[first // TRANSACTION % len(CODECS)], first // TRANSACTION % 7 != 3
            producer.begin_transaction()
            for number in range(first, first + TRANSACTION):
                producer.produce(TOPIC, None if number % 10 == 0 else b"order %40d" % number, b"%d" % number)
            producer.flush(120)
            (producer.commit_transaction if commits else producer.abort_transaction)(120)
            self.counts.extend([commits] * TRANSACTION)


def read(address, seen, records):
    """Consumes `records` more records in the group, and commits."""
    settings = {
        "group.id": "movers",
        "auto.offset.reset": "earliest",
        "enable.auto.commit": False,
        "fetch.queue.backoff.ms": 10,
    }
    consumer = Consumer({"bootstrap.servers": address, **settings, **QUIET})
    consumer.subscribe([TOPIC])
    while records:
        for message in wait_until("records arrive", lambda: consumer.consume(min(records, 10_000), 0.5), 120):
            assert not message.error(), message.error()
            seen.append(int(message.key()))
            records -= 1
    consumer.commit(asynchronous=False)
    consumer.close()


def move(source, mirror, records):
    source.create(NewTopic(TOPIC, 6, 1, config={"segment.bytes": str(8 << 20)}))
    counts, seen = bytearray(), []
    writers = Producers(source.address, counts)
    with ThreadPoolExecutor() as pool:
        for shards in (1, 2):
            writing = pool.submit(writers.write, records // 2)
            wait_until(
                "half of the records are written",
                lambda: writing.done() or len(counts) >= records * (2 * shards - 1) // 4,
                600,
            )
            mirror.node.kill()
            mirror.up(shards)
            writing.result()
        batches = mirror.same_segments(source, TOPIC)
        switchover = ["links", "switchover", LINK, "--topics", TOPIC]
        refused = pool.submit(
            mirror.run, *switchover, status=1, says="nothing was promoted.*(still receiving writes|open transaction)"
        )
        reading = pool.submit(read, source.address, seen, sum(counts) // 2)
        while not (reading.done() and refused.done()):
            writers.write(TRANSACTION)
        reading.result()
        refused.result()
    mirror.wait_in_sync(TOPIC)
    assert [row["offset"] for row in mirror.rows(*switchover)] == [
        row["to"] + row["lag"] for row in mirror.rows("links", "verify", LINK, "--topics", TOPIC)
    ]
    Producers(mirror.address, counts).write(10 * TRANSACTION)
    read(mirror.address, seen, sum(counts) - len(seen))
    assert sorted(seen) == list(itertools.compress(itertools.count(), counts)), "the group missed or duplicated records"
    return f"{len(counts)} records, {batches} batches dumped, {len(seen)} committed records read exactly once"
