"""The workloads of test_shards.py. Each method sends one request, or one short sequence of requests."""

import random
import time

from system.counts.probes import is_read
from system.harness.batches import batch
from system.harness.protocol import Connection, definitions
from system.harness.waiting import wait_until

APIS = definitions()
KEYS = {api["name"]: key for key, api in APIS.items()}
# The number of connections, partitions, groups and transactional IDs. Every shard count must divide it.
WIDTH = 64
# COORDINATOR_LOAD_IN_PROGRESS, COORDINATOR_NOT_AVAILABLE, NOT_COORDINATOR and CONCURRENT_TRANSACTIONS.
RETRIABLE = {14, 15, 16, 51}


def errors_in(value):
    """Returns the nonzero error codes anywhere in a decoded response."""
    if isinstance(value, list):
        return {code for item in value for code in errors_in(item)}
    if not isinstance(value, dict):
        return set()
    own = {code for name, code in value.items() if name.endswith("error_code") and code}
    return own | errors_in(list(value.values()))


def call(connection, api, version, **request):
    """Returns the response to a request, retrying while a coordinator is not ready. Raises on any other error."""

    def attempt():
        response = connection.call(KEYS[api], version, request)
        errors = errors_in(response)
        if errors - RETRIABLE:
            raise RuntimeError(f"{api} failed with error codes {errors}")
        return None if errors else response

    return wait_until(f"{api} succeeds", attempt)


def one_record(**options):
    return batch([b"x" * 100], int(time.time() * 1000), **options)


def fetch_request(offsets, wait_ms):
    partitions = [{"partition": at, "fetch_offset": offset, "partition_max_bytes": 200} for at, offset in offsets]
    topics = [{"topic": "t", "partitions": partitions}]
    return {"replica_id": -1, "max_wait_ms": wait_ms, "min_bytes": 1, "max_bytes": 1 << 20, "topics": topics}


def check_records(response):
    if not all(partition["records"] for partition in response["responses"][0]["partitions"]):
        raise RuntimeError("a fetch returned no records")


class Workloads:
    """Clients of one broker. Requests rotate over the connections, which the broker spreads evenly over its shards, and
    choose their partition, group or transactional ID at random."""

    def __init__(self, address):
        self.address, self.random = address, random.Random(1)
        self.connections = [Connection(address, APIS, timeout=60) for _ in range(WIDTH)]
        self.requests, self.topics, self.ends = 0, 0, [0] * WIDTH
        self.record = one_record()
        # The topic is on all shards, as it would be under a load that needs them.
        self.create_topic("t", WIDTH, [{"name": "shard.width", "value": str(WIDTH)}])
        self.produce(WIDTH)
        for key_type in (0, 1):
            call(self.connection(), "FindCoordinator", 1, key="any", key_type=key_type)
        self.members = [self.join(f"group-{number}") for number in range(WIDTH)]
        self.producers = [self.init_producer(f"producer-{number}") for number in range(WIDTH)]

    def connection(self):
        self.requests += 1
        return self.connections[self.requests % WIDTH]

    def partitions(self, count):
        first = self.random.randrange(WIDTH)
        return [(first + step) % WIDTH for step in range(count)]

    def join(self, group):
        connection, protocols = self.connection(), [{"name": "range"}]
        request = {"group_id": group, "session_timeout_ms": 1_800_000, "protocol_type": "any", "protocols": protocols}
        joined = call(connection, "JoinGroup", 0, **request)
        member = {"group_id": group, "generation_id": joined["generation_id"], "member_id": joined["member_id"]}
        call(connection, "SyncGroup", 0, **member, assignments=[{"member_id": joined["member_id"]}])
        return member

    def init_producer(self, name):
        response = call(self.connection(), "InitProducerId", 0, transactional_id=name, transaction_timeout_ms=60_000)
        ids = {"producer_id": response["producer_id"], "producer_epoch": response["producer_epoch"]}
        return {"transactional_id": name, **ids}, [0] * WIDTH

    def append(self, connection, partitions, records, transactional_id=None):
        topics = [{"name": "t", "partition_data": [{"index": at, "records": records} for at in partitions]}]
        request = {"transactional_id": transactional_id, "acks": -1, "timeout_ms": 60_000, "topic_data": topics}
        for result in call(connection, "Produce", 7, **request)["responses"][0]["partition_responses"]:
            self.ends[result["index"]] = result["base_offset"] + 1

    def produce(self, count):
        self.append(self.connection(), self.partitions(count), self.record)

    def fetch(self, count):
        offsets = [(at, self.ends[at] - 1) for at in self.partitions(count)]
        check_records(call(self.connection(), "Fetch", 4, **fetch_request(offsets, 0)))

    def waiting_fetch(self):
        """Sends a fetch without a session to the end of a partition, and then the produce that wakes it."""
        consumer, (partition,) = self.connection(), self.partitions(1)
        consumer.start(KEYS["Fetch"], 4, fetch_request([(partition, self.ends[partition])], 60_000))
        wait_until("the broker has read the fetch", lambda: is_read(consumer.socket))
        self.append(self.connections[(self.requests + 1) % WIDTH], [partition], self.record)
        check_records(consumer.decode(KEYS["Fetch"], 4, consumer.receive()))

    def metadata(self):
        call(self.connection(), "Metadata", 1, topics=[{"name": "t"}])

    def offset_commit(self):
        member = self.random.choice(self.members)
        topics = [{"name": "t", "partitions": [{"partition_index": 0, "committed_offset": self.requests}]}]
        generation = member["generation_id"]
        call(self.connection(), "OffsetCommit", 5, **member, generation_id_or_member_epoch=generation, topics=topics)

    def heartbeat(self):
        call(self.connection(), "Heartbeat", 0, **self.random.choice(self.members))

    def transaction(self):
        """Adds one partition to a transaction, produces to it and commits."""
        connection, (partition,) = self.connection(), self.partitions(1)
        # Take the producers in turn, so that each one's previous transaction has completed.
        producer, sequences = self.producers[self.requests % WIDTH]
        added = {**producer, "topics": [{"name": "t", "partitions": [partition]}]}
        call(connection, "AddPartitionsToTxn", 0, **{f"v3_and_below_{name}": value for name, value in added.items()})
        identity = (producer["producer_id"], producer["producer_epoch"], sequences[partition])
        sequences[partition] += 1
        records = one_record(attributes=0x10, producer=identity)
        self.append(connection, [partition], records, producer["transactional_id"])
        call(connection, "EndTxn", 0, **producer, committed=True)

    def new_connection(self):
        """Opens a connection and sends ApiVersions. It stays open, so that the next one goes to another shard."""
        self.connections.append(Connection(self.address, APIS, timeout=60))
        call(self.connections[-1], "ApiVersions", 0)

    def create_topic(self, name=None, partitions=1, configs=()):
        self.topics += 1
        topic = {"name": name or f"topic-{self.topics}", "num_partitions": partitions, "replication_factor": 1}
        call(self.connection(), "CreateTopics", 2, topics=[{**topic, "configs": list(configs)}], timeout_ms=60_000)
