"""The durability, permissions, limits and costs of Redis consumer groups."""

import contextlib
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis

from system.gateways.redis_support import RedisGateway, ids_of
from system.harness.deployment import unique


@pytest.fixture(scope="module")
def broker(unstarted_broker):
    return unstarted_broker.enable_acls().start()


@pytest.fixture(scope="module")
def gateways(broker):
    return [RedisGateway(broker).start() for _ in range(2)]


def connect(gateway, user=None):
    return gateway.client(user or gateway.broker.root, decode_responses=True, protocol=2)


@pytest.fixture
def clients(gateways, cleanup):
    return [cleanup.enter_context(connect(gateway)) for gateway in gateways]


@pytest.fixture
def key(clients):
    """A stream with the group `group`."""
    clients[0].xgroup_create(key := unique("jobs"), "group", mkstream=True)
    return key


def add(client, key, count):
    pipeline = client.pipeline(transaction=False)
    for number in range(count):
        pipeline.xadd(key, {"n": number})
    return pipeline.execute()


def read(client, key, consumer, start=">", group="group", **options):
    reply = client.xreadgroup(group, consumer, {key: start}, **options)
    return ids_of(reply[0][1]) if reply else []


def pending(client, key):
    entries = client.xpending_range(key, "group", "-", "+", 1_000_000)
    return [(entry["message_id"], entry["consumer"], entry["times_delivered"]) for entry in entries]


def test_pending_entries_survive_a_kill(broker, key, cleanup):
    gateway = RedisGateway(broker).start()
    cleanup.callback(gateway.kill)
    with connect(gateway) as client:
        ids = add(client, key, 5)
        assert read(client, key, "ann", count=3) == ids[:3] and client.xack(key, "group", ids[0]) == 1
        assert client.xclaim(key, "group", "bob", 0, [ids[1]])

    gateway.kill()
    with connect(gateway.start()) as client:
        assert pending(client, key) == [(ids[1], "bob", 2), (ids[2], "ann", 1)]
        assert read(client, key, "ann", "0") == ids[2:3] and read(client, key, "ann") == ids[3:]


def test_consumers_of_two_gateways_get_each_entry_once(clients, key):
    ids = add(clients[0], key, 400)

    def consume(worker):
        client, received = clients[worker % 2], []
        while entries := read(client, key, f"worker{worker}", count=worker % 3 + 1):
            assert client.xack(key, "group", *entries) == len(entries)
            received += entries
        return received

    with ThreadPoolExecutor(6) as pool:
        received = list(pool.map(consume, range(6)))
    assert sorted(entry for part in received for entry in part) == sorted(ids)
    assert pending(clients[0], key) == pending(clients[1], key) == []


def test_only_one_of_concurrent_claims_gets_an_entry(clients, key):
    ids = add(clients[0], key, 40)
    read(clients[0], key, "dead")
    clients[0].xclaim(key, "group", "dead", 0, ids, idle=7_200_000)

    def claim(worker):
        client, claimed = clients[worker % 2], []
        while client.xpending_range(key, "group", "-", "+", 1, "dead"):
            claimed += ids_of(client.xautoclaim(key, "group", f"worker{worker}", 3_600_000, count=4)[1])
        return claimed

    with ThreadPoolExecutor(4) as pool:
        assert sorted(entry for part in pool.map(claim, range(4)) for entry in part) == sorted(ids)


def test_blocked_consumers_each_get_one_entry_with_one_fetch(broker, gateways, clients, key, cleanup):
    blocked = [cleanup.enter_context(gateways[1].raw(broker.root)) for _ in range(30)]
    for number, connection in enumerate(blocked):
        connection.send(f"XREADGROUP GROUP group worker{number} COUNT 1 BLOCK 0 STREAMS {key} >")
    gateways[1].wait_for_blocked(len(blocked))

    fetches = gateways[1].metric("stream_fetches_total")
    ids = [clients[0].xadd(key, {"a": 1}) for _ in blocked]
    assert sorted(connection.reply().split()[5] for connection in blocked) == sorted(ids)
    assert gateways[1].metric("stream_fetches_total") - fetches <= len(blocked) + 2


def test_blocked_consumer_notices_changes_through_another_gateway(broker, gateways, clients, key):
    [entry] = add(clients[0], key, 1)
    read(clients[0], key, "ann")
    for change, says in [
        (lambda: clients[0].xgroup_setid(key, "group", 0), entry),
        (lambda: clients[0].xgroup_destroy(key, "group"), "-NOGROUP"),
    ]:
        with gateways[1].raw(broker.root) as blocked:
            blocked.send(f"XREADGROUP GROUP group bob BLOCK 0 STREAMS {key} >")
            gateways[1].wait_for_blocked(1)
            change()
            assert says in blocked.reply()


def test_groups_end_with_their_stream(broker, clients, key):
    add(clients[0], key, 3)
    old = read(clients[1], key, "ann")
    broker.delete_topic(key)
    new = add(clients[0], key, 2)
    with pytest.raises(redis.ResponseError, match="NOGROUP"):
        read(clients[1], key, "ann")
    assert clients[1].xinfo_groups(key) == [] and clients[1].xack(key, "group", *old) == 0

    clients[0].xgroup_create(key, "group", 0)
    assert read(clients[1], key, "ann") == new


def test_lag_is_exact_after_trimming(clients, key):
    add(clients[0], key, 5)
    lags = []
    for step in [
        lambda: read(clients[0], key, "ann", count=1),
        lambda: clients[0].xtrim(key, 2, approximate=False),
        lambda: read(clients[0], key, "ann", count=1),
        lambda: clients[0].xgroup_setid(key, "group", "$"),
    ]:
        step()
        lags.append(clients[1].xinfo_groups(key)[0]["lag"])
    assert lags == [4, 2, 1, 0]


def test_log_of_groups_stays_short_and_gateways_load_its_snapshot(broker, gateways, clients, key):
    ids = add(clients[0], key, 5000)
    assert read(clients[1], key, "ann", count=2) == ids[:2]

    rounds = 20
    for _ in range(rounds):
        clients[0].xgroup_setid(key, "group", ids[1])
        assert clients[0].xack(key, "group", *read(clients[0], key, "bob")[1:]) == len(ids) - 3

    def is_short():
        return sum(len(record.value()) for record in broker.consume(f"{key}--xgroups")) < 2 << 20

    broker.wait("the log is short", is_short)
    assert pending(clients[1], key) == [(ids[0], "ann", 1), (ids[1], "ann", 1), (ids[2], "bob", 1)]


def test_polling_writes_nothing_but_the_sight_of_a_consumer(broker, clients, key):
    for _ in range(20):
        assert read(clients[0], key, "ann") == [] and clients[0].xautoclaim(key, "group", "ann", 0)[1] == []
    assert len(broker.consume(f"{key}--xgroups")) < 10
    assert [consumer["name"] for consumer in clients[1].xinfo_consumers(key, "group")] == ["ann"]


@pytest.mark.parametrize("damage", ["unknown", "deleted"])
def test_damaged_log_is_an_error_for_its_stream_only(broker, clients, key, damage):
    add(clients[0], key, 1)
    read(clients[0], key, "ann")
    broker.lift_protection(f"{key}--xgroups")
    if damage == "unknown":
        broker.produce(f"{key}--xgroups", [("2 update", "{}")])
    else:
        broker.delete_records(f"{key}--xgroups", 1)
    with pytest.raises(redis.ResponseError, match=f"{key}--xgroups cannot be loaded"):
        pending(clients[1], key)

    broker.delete_topic(f"{key}--xgroups")
    assert clients[1].xgroup_create(key, "group", 0) and len(read(clients[0], key, "ann")) == 1


def test_prefixed_acl_confines_a_tenant(broker, gateways, clients):
    name = unique("tenant")
    tenant = broker.user(name, f"topic:{name}--x3A*=create,read,write,delete")
    watcher = broker.user(unique("watcher"), f"topic:{name}--x3A*=read")
    writer = broker.user(unique("writer"), f"topic:{name}--x3A*=read,write")
    key = f"{name}:jobs"
    with connect(gateways[0], tenant) as client:
        client.xgroup_create(key, "group", mkstream=True)
        entry = client.xadd(key, {"a": 1}, maxlen=1, approximate=False)
        assert read(client, key, "ann") == [entry]
        with pytest.raises(redis.exceptions.NoPermissionError):
            client.xadd(f"{name}2:jobs", {"a": 1})

    for user, commands in {
        watcher: [f"XACK {key} group {entry}", f"XGROUP DESTROY {key} group", f"XCLAIM {key} group bob 0 {entry}"],
        writer: [f"XADD {key} MAXLEN ~ 0 * a 1", f"XTRIM {key} MAXLEN 0", f"DEL {key}", "PUBSUB NUMSUB channel"],
        broker.user(unique("stranger")): [f"XPENDING {key} group", f"XINFO GROUPS {key}", f"EXISTS {key}"],
    }.items():
        with gateways[0].raw(user) as raw:
            assert [raw.call(command).split()[0] for command in commands] == ["-NOPERM"] * len(commands)

    with connect(gateways[0], watcher) as client, gateways[0].raw(broker.root) as subscriber:
        subscriber.call("SUBSCRIBE secret")
        assert pending(client, key) == [(entry, "ann", 1)] and client.xlen(key) == 1
        assert (client.pubsub_channels(), clients[0].pubsub_channels()) == ([], ["secret"])


@pytest.mark.slow
def test_pending_entries_are_limited_for_each_owner(broker, gateways, clients, key):
    broker.produce(key, ["a"] * 110_000)
    for _ in range(10):
        last = read(clients[0], key, "lazy")
    with pytest.raises(redis.ResponseError, match="limit of 16 MiB"):
        read(clients[1], key, "lazy")

    with connect(gateways[1], broker.user(unique("other"), f"topic:{key}*=read,write,delete")) as other:
        other.xgroup_create(key, "other", 0)
        assert len(read(other, key, "ann", group="other")) == 10_000
    assert clients[1].xack(key, "group", *last) == len(read(clients[0], key, "lazy")) == 10_000


@pytest.mark.slow
def test_no_entry_is_lost_with_a_gateway_and_a_node(cluster):
    cluster.start()
    gateways = [RedisGateway(cluster).start() for _ in range(2)]
    clients = [connect(gateway) for gateway in gateways]
    clients[0].xgroup_create("jobs", "group", mkstream=True)
    ids, received, acknowledged = add(clients[0], "jobs", 600), [], set()

    def consume(worker):
        with contextlib.suppress(redis.ConnectionError):
            while True:
                with contextlib.suppress(redis.ResponseError):
                    if not (entries := read(clients[worker % 2], "jobs", f"worker{worker}", count=2)):
                        return
                    received.extend(entries)
                    acknowledged.add(entries[0])
                    clients[worker % 2].xack("jobs", "group", entries[0])

    with ThreadPoolExecutor(4) as pool:
        workers = [pool.submit(consume, worker) for worker in range(4)]
        cluster.wait("entries are delivered", lambda: len(received) > 50)
        gateways[0].kill()
        cluster.leader("jobs--xgroups", 0).kill()
        for worker in workers:
            worker.result()

    # Each entry was delivered at most once, and is still pending unless its XACK was sent.
    remaining = {entry for entry, _, _ in pending(connect(gateways[0].start()), "jobs")}
    assert len(received) == len(set(received)) and remaining | acknowledged == set(ids)
