"""Tests of transactional IDs with raw requests: more IDs than fit in memory, and a producer that times out."""

import contextlib
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from system.harness import protocol
from system.harness.batches import batch
from system.harness.cluster import StableCluster, Standalone
from system.harness.node import APIS

TOPIC = "sink"
RETRIABLE = {14, 15, 16, 19, 51}
INVALID_PRODUCER_EPOCH, INVALID_PRODUCER_ID_MAPPING, PRODUCER_FENCED = 47, 49, 90
TRANSACTIONAL = 0x10
SUBTASKS = 16


class Client:
    """One connection to each node that it needs."""

    def __init__(self, cluster):
        self.cluster, self.connections = cluster, {}

    def close(self):
        for connection in self.connections.values():
            connection.close()

    def call(self, node, key, version, request):
        if node.id not in self.connections:
            self.connections[node.id] = protocol.Connection(node.address, APIS)
        return self.connections[node.id].call(key, version, request)

    def to_coordinator(self, name, key, version, request, result=lambda response: response):
        """Returns the first result from the coordinator of `name` that has no retriable error."""

        def attempt():
            running = self.cluster.running()
            found = self.call(running[0], 10, 3, {"key": name, "key_type": 1})
            for node in running:
                if node.id == found["node_id"]:
                    response = result(self.call(node, key, version, request))
                    return response["error_code"] not in RETRIABLE and response
            return None

        return self.cluster.wait(f"the coordinator of {name} responds", attempt)

    def init(self, name, timeout_ms=60_000):
        """Returns the fields that identify the new producer in requests."""
        request = {"transactional_id": name, "transaction_timeout_ms": timeout_ms}
        given = self.to_coordinator(name, 22, 4, {**request, "producer_id": -1, "producer_epoch": -1})
        assert given["error_code"] == 0, name
        return {"transactional_id": name, **{key: given[key] for key in ("producer_id", "producer_epoch")}}

    def produce(self, leader, producer, version=12):
        identity = (producer["producer_id"], producer["producer_epoch"], 0)
        records = batch([b"value"], int(time.time() * 1000), attributes=TRANSACTIONAL, producer=identity)
        topics = [{"name": TOPIC, "partition_data": [{"index": 0, "records": records}]}]
        request = {"transactional_id": producer["transactional_id"], "acks": -1, "timeout_ms": 10_000}

        def attempt():
            response = self.call(leader, 0, version, {**request, "topic_data": topics})
            result = response["responses"][0]["partition_responses"][0]
            return result["error_code"] not in RETRIABLE and result

        return self.cluster.wait("the leader responds", attempt)["error_code"]

    def end(self, producer, commits, version=5):
        request = {**producer, "committed": commits}
        return self.to_coordinator(producer["transactional_id"], 26, version, request)["error_code"]

    def state(self, name):
        request = {"transactional_ids": [name]}
        described = self.to_coordinator(name, 65, 0, request, lambda response: response["transaction_states"][0])
        return described["transaction_state"]


def run_subtask(cluster, leader, prefix, checkpoints):
    """Runs one transaction for each checkpoint, and aborts every tenth. Returns the producers and the results."""
    history = []
    with contextlib.closing(Client(cluster)) as client:
        for checkpoint in range(checkpoints):
            producer = client.init(f"{prefix}-{checkpoint}")
            commits = checkpoint % 10 != 1
            assert client.produce(leader, producer) == 0
            assert client.end(producer, commits) == 0
            history.append((producer, commits))
    return history


def check_results(cluster, history):
    """Commits the transactions again, as Flink does after a restore."""
    with contextlib.closing(Client(cluster)) as client:
        for producer, is_committed in history:
            assert client.state(producer["transactional_id"]) == ("CompleteCommit" if is_committed else "CompleteAbort")
            for version in (4, 5):
                assert client.end(producer, True, version) == (0 if is_committed else PRODUCER_FENCED), producer
        unknown = {**history[0][0], "transactional_id": "unknown"}
        assert client.end(unknown, True) == INVALID_PRODUCER_ID_MAPPING


@pytest.mark.parametrize(
    "kind",
    [Standalone, pytest.param(StableCluster, marks=pytest.mark.slow)],
    ids=["one node", "three nodes"],
)
def test_new_id_for_each_checkpoint(deploy, pytestconfig, kind):
    with deploy("new-transactional-ids", kind) as cluster:
        cluster.memory = "32MiB"
        cluster.configure({"transaction.state.log.num.partitions": 3, "broker.session.timeout.ms": 6000}).start()
        cluster.create_topic(TOPIC, 1)
        leader = cluster.leader(TOPIC, 0)

        # A node keeps about 1,500 finished IDs in memory. By default, long IDs make do with fewer transactions.
        count = pytestconfig.getoption("records")
        prefixes = [f"{'sink' * (1 if count else 500)}-{subtask}" for subtask in range(SUBTASKS)]
        checkpoints = (count or 600 * len(cluster.running())) // SUBTASKS
        with ThreadPoolExecutor(SUBTASKS) as pool:
            histories = list(pool.map(lambda prefix: run_subtask(cluster, leader, prefix, checkpoints), prefixes))
        sample = histories[0][:: max(1, checkpoints // 30)] + histories[1][:20]
        check_results(cluster, sample)
        for node in cluster.running():
            assert node.metric("transactional_ids_evicted_total") > 0
            assert 0 < node.metric("memory_used_bytes", pool="coordinators") < 2 << 20

        # A standalone broker restarts, and in a cluster another node takes over.
        cluster.running()[0].kill()
        if not cluster.running():
            cluster.start()
        check_results(cluster, sample)

        with contextlib.closing(Client(cluster)) as client:
            old, _ = histories[2][0]
            assert client.init(old["transactional_id"]) == {**old, "producer_epoch": old["producer_epoch"] + 2}
            assert client.end(old, True) == PRODUCER_FENCED


def test_timed_out_producer_is_fenced_in_every_request(broker):
    broker.create_topic(TOPIC, 1)
    node = broker.node
    with contextlib.closing(Client(broker)) as client:
        producer = client.init("slow", timeout_ms=100)
        assert client.produce(node, producer) == 0
        broker.wait("the transaction has timed out", lambda: client.state("slow") == "CompleteAbort")

        # Versions 0 and 1 of the coordinator's requests have no PRODUCER_FENCED.
        for version in range(6):
            assert client.end(producer, True, version) == (PRODUCER_FENCED if version > 1 else INVALID_PRODUCER_EPOCH)
        for version in range(4):
            expected = PRODUCER_FENCED if version > 1 else INVALID_PRODUCER_EPOCH
            assert client.to_coordinator("slow", 25, version, {**producer, "group_id": "g"})["error_code"] == expected

            fields = {**producer, "topics": [{"name": TOPIC, "partitions": [0]}]}
            added = client.call(node, 24, version, {f"v3_and_below_{key}": value for key, value in fields.items()})
            [result] = added["results_by_topic_v3_and_below"][0]["results_by_partition"]
            assert result["partition_error_code"] == expected

        for version in (9, 11, 12):
            assert client.produce(node, producer, version) == INVALID_PRODUCER_EPOCH
        for version in (3, 5):
            topics = [{"name": TOPIC, "partitions": [{"partition_index": 0, "committed_offset": 1}]}]
            committed = client.call(node, 28, version, {**producer, "group_id": "g", "topics": topics})
            assert committed["topics"][0]["partitions"][0]["error_code"] == INVALID_PRODUCER_EPOCH
