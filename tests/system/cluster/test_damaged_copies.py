"""After a crash, one copy of a log lacks acknowledged records. A cluster loses none, and a standalone broker names them.

The clusters have the default timeouts, and each node's data directory looks intact to that node.
"""

import re
import shutil
import struct
import time

import pytest

from system.cluster import replicas
from system.harness.batches import batch
from system.harness.cluster import Cluster, Standalone

TOPIC = "orders"
LAST_VALUE = b"the last write"
BLOCK_BYTES = 4096
WAL_HEADER_BYTES = 96
# Where a WAL batch's header has the batch's length.
LENGTH_POSITION = 44
DROPPED = r"WARN.*recovery dropped an incomplete or damaged last write.*"

in_every_order = pytest.mark.parametrize("position", range(3), ids=["starts_first", "starts_second", "starts_last"])


@pytest.fixture
def cluster(request, deploy):
    """Three running voters on loopback."""
    with deploy(request.node.name, Cluster) as cluster:
        cluster.shapes = ((None, 1),)
        yield cluster.configure({"replica.selector.class": replicas.FOLLOWER_FETCHING}).start()


@pytest.fixture
def standalone(request, deploy):
    with deploy(request.node.name, Standalone) as broker:
        yield broker.start()


def write(cluster, value, acks=-1):
    """Writes a record to partition 0, and reads it back as a consumer. Returns its offset."""
    topic = {"name": TOPIC, "partition_data": [{"index": 0, "records": batch([value], int(time.time() * 1000))}]}
    request = {"acks": acks, "timeout_ms": 60_000, "topic_data": [topic]}

    def attempt():
        leader = cluster.leader(TOPIC, 0)
        response = leader.call(0, 7, request)["responses"][0]["partition_responses"][0]
        return response["error_code"] == 0 and (leader, response["base_offset"])

    leader, offset = cluster.wait("the record is acknowledged", attempt)
    cluster.wait("the record is read", lambda: value in (replicas.fetch(leader, TOPIC, 0, offset)["records"] or b""))
    return offset


def kill_all(cluster):
    nodes = cluster.running()
    for node in nodes:
        node.process.kill()
    for node in nodes:
        node.wait_for_exit()


def crash_after_write(cluster, node, acks=-1):
    """Kills all nodes just after a write. Returns its offset, and its WAL file and batch position on `node`.

    Within half a second, a node confirms on disk that the write was durable. This undoes whatever a slow machine has
    allowed `node` to confirm, so that the write is always its last.
    """
    confirmations = [*node.data.glob("wal/*.ends"), *node.data.glob("checkpoint/*")]
    contents_before = {path: path.read_bytes() for path in confirmations}
    offset = write(cluster, LAST_VALUE, acks)
    kill_all(cluster)

    for path in [*node.data.glob("wal/*.ends"), *node.data.glob("checkpoint/*")]:
        if path in contents_before:
            path.write_bytes(contents_before[path])
        else:
            path.unlink()

    [wal] = [path for path in node.data.glob("wal/*.wal") if LAST_VALUE in path.read_bytes()]
    contents = wal.read_bytes()
    start = contents.rindex(LAST_VALUE) // BLOCK_BYTES * BLOCK_BYTES
    end = start + struct.unpack_from("<I", contents, start + LENGTH_POSITION)[0]
    wal.write_bytes(contents[:end].ljust(len(contents), b"\0"))
    return offset, wal, start


def flip_bit(wal, start, part):
    """Flips a bit in a part of the WAL batch at `start`."""
    contents = bytearray(wal.read_bytes())
    positions = {
        "batch_header": start + 20,
        "entry_header": start + WAL_HEADER_BYTES + 20,
        "body": contents.index(LAST_VALUE, start),
        "padding": start + BLOCK_BYTES - 1,
    }
    contents[positions[part]] ^= 1
    wal.write_bytes(contents)


def start_in_order(cluster, damaged, position):
    """Starts the nodes one by one, with `damaged` at `position`. The third starts once the others have joined."""
    nodes = [node for node in cluster.nodes.values() if node is not damaged]
    nodes.insert(position, damaged)
    first, second, third = nodes
    for node in (first, second):
        startups = node.log.read_text().count("recovered")
        node.start()
        cluster.wait(f"{node} has recovered", lambda n=node, s=startups: n.log.read_text().count("recovered") > s)
    for node in (first, second):
        cluster.wait(f"{node} has joined", node.metadata)
    third.start()
    cluster.wait_until_replicated()


def read_after_new_write(cluster, partition=0):
    """Returns a partition's values by offset. A new record shows where the log ends, and takes any lost offset."""
    cluster.produce(TOPIC, [b"new"], partition=partition)

    def attempt():
        values = {message.offset(): message.value() for message in cluster.consume(TOPIC, partition)}
        return b"new" in values.values() and values

    return cluster.wait("the new record is read", attempt)


@in_every_order
@pytest.mark.parametrize("role", ["leader", "follower"])
def test_flipped_bit_in_the_last_write_of_one_node_loses_nothing(cluster, role, position):
    cluster.create_topic(TOPIC, 1)
    write(cluster, b"first")
    cluster.wait_until_replicated()
    leader = cluster.leader(TOPIC, 0)
    damaged = leader if role == "leader" else cluster.others(leader)[0]

    offset, wal, start = crash_after_write(cluster, damaged)
    flip_bit(wal, start, "body")
    start_in_order(cluster, damaged, position)

    assert read_after_new_write(cluster)[offset] == LAST_VALUE
    replicas.compare(cluster)
    assert re.search(rf"{DROPPED}{TOPIC}-0 offsets {offset} to {offset}", damaged.log.read_text())


@in_every_order
def test_node_from_an_old_snapshot_loses_nothing(cluster, position):
    # The node is the leader of one partition, and a follower of the others.
    partitions = range(3)
    values = [b"%d" % number for number in range(1000)]
    stale, snapshot = cluster.nodes[2], cluster.work / "snapshot"
    cluster.create_topic(TOPIC, len(partitions))
    for partition in partitions:
        cluster.produce(TOPIC, values[:100], partition=partition)
    with stale.paused():
        shutil.copytree(stale.data, snapshot)

    cluster.wait_until_replicated()
    for partition in partitions:
        cluster.move_leader(TOPIC, partition, cluster.nodes[partition + 1])
        cluster.produce(TOPIC, values[100:], partition=partition)
    cluster.wait_until_replicated()
    kill_all(cluster)
    shutil.rmtree(stale.data)
    snapshot.rename(stale.data)
    start_in_order(cluster, stale, position)

    lost = [len(set(values) - set(read_after_new_write(cluster, partition).values())) for partition in partitions]
    assert lost == [0] * len(partitions)
    replicas.compare(cluster)


def test_old_snapshot_and_a_voter_that_was_down_wait_for_the_third(cluster):
    values = [b"%d" % number for number in range(1000)]
    stale, down, intact = cluster.nodes.values()
    snapshot = cluster.work / "snapshot"
    with stale.paused():
        shutil.copytree(stale.data, snapshot)
    down.process.kill()
    down.wait_for_exit()
    cluster.wait("the node is fenced", lambda: len(stale.metadata()["brokers"]) == 2)

    cluster.create_topic(TOPIC, 1, factor=2)
    cluster.produce(TOPIC, values, partition=0)
    kill_all(cluster)
    shutil.rmtree(stale.data)
    snapshot.rename(stale.data)

    earlier = len(stale.log.read_text())
    stale.start()
    down.start()
    cluster.wait(
        "the two voters wait or elect",
        lambda: re.search("waiting for a voter|metadata loaded", stale.log.read_text()[earlier:]),
    )
    intact.start()
    cluster.wait_until_replicated()

    assert list(read_after_new_write(cluster).values()) == [*values, b"new"]


@pytest.mark.parametrize("part", ["batch_header", "entry_header", "body"])
def test_standalone_broker_names_the_records_of_a_damaged_last_write(standalone, part):
    standalone.create_topic(TOPIC, 1)
    write(standalone, b"first")
    offset, wal, start = crash_after_write(standalone, standalone.node)
    flip_bit(wal, start, part)
    standalone.start()

    assert re.search(rf"{DROPPED}{TOPIC}-0 offsets {offset} to {offset}", standalone.node.log.read_text())
    assert read_after_new_write(standalone) == {0: b"first", offset: b"new"}


@pytest.mark.parametrize(("part", "acks"), [("padding", -1), ("body", 1)], ids=["padding", "staged"])
def test_standalone_broker_keeps_a_last_write_that_it_can_still_read(standalone, part, acks):
    standalone.create_topic(TOPIC, 1)
    offset, wal, start = crash_after_write(standalone, standalone.node, acks)
    flip_bit(wal, start, part)
    standalone.start()

    assert read_after_new_write(standalone)[offset] == LAST_VALUE
    assert not re.search(DROPPED, standalone.node.log.read_text())
