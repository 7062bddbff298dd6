"""The Redis gateway's limits on what one user can take. Without authentication, each address is a user."""

import resource

import pytest

from system.gateways.redis_support import RawConnection, RedisGateway

LARGE = "x" * 900_000


@pytest.fixture
def gateway(broker, cleanup, request):
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    gateway = RedisGateway(broker, *getattr(request, "param", ())).start()
    cleanup.callback(gateway.kill)
    return gateway


@pytest.fixture
def connect(gateway, cleanup):
    return lambda user: cleanup.enter_context(RawConnection(gateway.port, f"127.0.1.{user}"))


@pytest.fixture(scope="module")
def large(broker):
    broker.produce(topic := broker.topic(), [LARGE] * 30)
    return topic


def subscribe_to_512_patterns(connection, prefix):
    connection.send(f"PSUBSCRIBE {' '.join(f'{prefix}-{it}' for it in range(512))}")
    assert all(connection.reply().startswith("*3 psubscribe") for _ in range(512))
    return connection


def test_shared_pattern_counts_for_each_user_while_it_is_subscribed(connect):
    first, _, second = (subscribe_to_512_patterns(connect(user), "shared") for user in (1, 2, 2))
    assert "distinct patterns" in second.call("PSUBSCRIBE more")
    assert first.call("RESET") == "+RESET"
    subscribe_to_512_patterns(first, "own")


def test_patterns_of_all_users_are_limited(connect):
    for user in range(1, 9):
        subscribe_to_512_patterns(connect(user), user)
    assert "distinct patterns" in connect(9).call("PSUBSCRIBE more")
    assert connect(9).call("PSUBSCRIBE 1-0") == "*3 psubscribe 1-0 :1"


@pytest.mark.slow
def test_connections_are_limited_for_an_address_and_in_total(connect):
    def is_served(user):
        try:
            (connection := connect(user)).send("PING")
            return connection.file.readline() == b"+PONG\r\n"
        except ConnectionError:
            return False

    for user in 1, 2:
        assert all(is_served(user) for _ in range(5000)) and not is_served(user)
    assert not is_served(3)


@pytest.mark.parametrize("gateway", [["--services-memory=128MiB"]], indirect=True)
def test_reply_counts_in_its_users_memory(connect, large):
    connection = connect(1)
    assert "--services-memory" in connection.call(f"XRANGE {large} - +")[:200]
    assert connection.call(f"XRANGE {large} - + COUNT 2").startswith("*2 ")


@pytest.mark.slow
def test_client_that_stops_reading_a_reply_is_disconnected(broker, gateway, connect, large):
    (stalled := connect(1)).send(f"XRANGE {large} - +")
    assert stalled.file.readline() == b"*30\r\n" and gateway.metric("clients") == 1
    broker.wait("the client is disconnected", lambda: gateway.metric("clients") == 0)


@pytest.mark.slow
def test_slow_count_times_out_and_keeps_its_progress(broker, gateway, connect, large):
    broker.cli.run("quotas", "set", "--user", "ANONYMOUS", "fetch=400KB")
    connection = connect(1)
    assert connection.call(f"XLEN {large}") == "-TRYAGAIN reading the stream takes too long"
    broker.cli.run("quotas", "set", "--user", "ANONYMOUS", "fetch=10GB")
    fetches = gateway.metric("stream_fetches_total")
    assert connection.call(f"XLEN {large}") == ":30"
    assert gateway.metric("stream_fetches_total") - fetches < 30, "a fetch returns one entry"
