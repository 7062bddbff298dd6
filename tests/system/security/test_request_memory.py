"""Users cannot keep the memory for requests from others, or exceed that for fetch sessions and responses."""

import contextlib
import socket
import threading

import pytest

from system.harness import batches, protocol
from system.harness.cluster import Standalone
from system.harness.node import APIS, Login

PRODUCE, FETCH, CREATE_TOKEN, DESCRIBE_TOKENS = 0, 1, 38, 41
POLICY_VIOLATION, FETCH_SESSION_ID_NOT_FOUND = 44, 70


@pytest.fixture(scope="module")
def broker(deploy):
    with deploy("request-memory", Standalone) as broker:
        # This gives 8 MiB to requests, and 2,048 partitions to fetch sessions.
        broker.memory = "32MiB"
        broker.enable_acls().start()
        broker.topic(name="idle")
        broker.topic(name="written")
        yield broker


@pytest.fixture
def connect(broker, cleanup):
    """A function that opens a connection as a user, who is created at its first use."""
    logins = {}

    def connect(name):
        if name not in logins:
            logins[name] = Login(*broker.user(name, "topic:*=read,write").split(":"))
        connection = cleanup.enter_context(contextlib.closing(protocol.Connection(broker.sasl_bootstrap, APIS)))
        logins[name].authenticate(connection)
        return connection

    return connect


def frame(connection, key, version, request):
    schema = APIS[key]["request"][version]
    return connection.frame(key, version, protocol.encode(schema, request), protocol.flexible(schema))


def produce(records):
    return {
        "acks": -1,
        "timeout_ms": 60_000,
        "topic_data": [{"name": "written", "partition_data": [{"records": records}]}],
    }


def fetch(topic, partitions, **fields):
    wanted = [{"partition": index, "current_leader_epoch": -1, "partition_max_bytes": 1} for index in partitions]
    return {"replica_id": -1, "max_bytes": 1, "topics": [{"topic": topic, "partitions": wanted}], **fields}


def send_in_background(connection, data, cleanup):
    def send():
        with contextlib.suppress(protocol.Closed):
            connection.send(data)

    def stop():
        with contextlib.suppress(OSError):
            connection.socket.shutdown(socket.SHUT_RDWR)
        thread.join()

    thread = threading.Thread(target=send)
    thread.start()
    cleanup.callback(stop)


@pytest.mark.parametrize("cause", ["waiting", "throttled"])
def test_frames_queued_behind_a_delay_block_nobody(broker, connect, cleanup, cause):
    def held_bytes():
        return sum(row["memory_bytes"] for row in broker.cli.rows("connections", "--admin", broker.node.admin))

    if cause == "throttled":
        broker.cli.run("quotas", "set", "--user", cause, "produce=1")

    # The frame is read while the produce is in flight, which is before the connection's delay begins.
    attacker = connect(cause)
    requests = [frame(attacker, PRODUCE, 8, produce(batches.batch([bytes(1000)], 0)))]
    if cause == "waiting":
        requests.append(frame(attacker, FETCH, 11, fetch("idle", [0], max_wait_ms=60_000, min_bytes=1)))
    requests.append(frame(attacker, PRODUCE, 8, produce(bytes(6900 << 10))))
    send_in_background(attacker, b"".join(requests), cleanup)
    broker.wait("the attacker holds the memory", lambda: held_bytes() > 6 << 20)

    response = connect(f"newcomer-{cause}").call(PRODUCE, 8, produce(batches.batch([bytes(400_000)], 0)))
    assert response["responses"][0]["partition_responses"][0]["error_code"] == 0


def test_fetch_sessions_count_all_their_memory(connect):
    connection = connect("reader")
    assert connection.call(FETCH, 11, fetch("x" * 30_000, range(20)))["session_id"] == 0
    assert connection.call(FETCH, 11, fetch("idle", [0] * 3000))["session_id"] == 0

    session_id = connection.call(FETCH, 11, fetch("idle", [0]))["session_id"]
    assert session_id != 0
    forgotten = [{"topic": "idle", "partitions": list(range(1, 3000))}]
    request = fetch("idle", range(3000), session_id=session_id, session_epoch=1, forgotten_topics_data=forgotten)
    assert connection.call(FETCH, 11, request)["error_code"] == FETCH_SESSION_ID_NOT_FOUND


def test_tokens_of_others_fit_in_their_renewers_response(connect):
    names = ["renewer", *(str(number) * 500 for number in range(10, 25))]
    request = {"renewers": [{"principal_type": "User", "principal_name": name} for name in names]}
    count = 0
    for attacker in map(connect, ["m1", "m2", "m3"]):
        while (code := attacker.call(CREATE_TOKEN, 2, request)["error_code"]) == 0:
            count += 1
        assert code == POLICY_VIOLATION

    assert len(connect("renewer").call(DESCRIBE_TOKENS, 2, {"owners": None})["tokens"]) == count
