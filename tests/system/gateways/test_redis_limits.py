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


def subscribe_until_rejected(connection, prefix):
    """Returns the number of patterns to which a connection could subscribe."""
    count, step = 0, 512
    while step:
        patterns = (f"{prefix}-{number}" for number in range(count, count + step))
        if "distinct patterns" in connection.call(f"PSUBSCRIBE {' '.join(patterns)}"):
            step //= 2
        else:
            assert all(connection.reply().startswith("*3 psubscribe") for _ in range(step - 1))
            count += step
    return count


def test_shared_pattern_counts_for_each_user_while_it_is_subscribed(connect):
    first, second = connect(1), connect(2)
    assert subscribe_until_rejected(first, "shared") == subscribe_until_rejected(second, "shared") == 2236
    assert first.call("RESET") == "+RESET"
    assert "distinct patterns" in second.call("PSUBSCRIBE more")
    assert subscribe_until_rejected(first, "own") == 580


def test_users_with_many_patterns_leave_some_for_others(connect):
    counts = [subscribe_until_rejected(connect(user), user) for user in range(1, 10)]
    assert counts == sorted(counts, reverse=True) and counts[-1] > 20 and sum(counts) < 4096


@pytest.mark.slow
def test_connections_are_limited_for_an_address_and_in_total(gateway, connect):
    def is_served(user):
        try:
            (connection := connect(user)).send("PING")
            return connection.file.readline() == b"+PONG\r\n"
        except ConnectionError:
            return False

    # A sixteenth of each limit stays free for signing in.
    for user in 1, 2:
        assert all(is_served(user) for _ in range(4687)) and not is_served(user)
    assert all(is_served(3) for _ in range(100))
    gateway.broker.wait("others have made room", lambda: gateway.metric("clients") == 9375)


@pytest.mark.parametrize("gateway", [["--services-memory=128MiB"]], indirect=True)
def test_reply_counts_in_its_users_memory(connect, large):
    # Open transactions take a third of the user's share, so that the whole stream no longer fits.
    for holder in connect(1), connect(1):
        assert holder.call("MULTI") == "+OK"
        assert {holder.call(f"XADD {large} * field {'x' * 60_000}") for _ in range(100)} == {"+QUEUED"}

    connection = connect(1)
    assert "--services-memory" in connection.call(f"XRANGE {large} - +")[:200]
    assert connection.call(f"XRANGE {large} - + COUNT 2").startswith("*2 ")


@pytest.mark.parametrize("gateway", [["--services-memory=128MiB"]], indirect=True)
def test_reply_that_blocks_counts_once(connect, large):
    # The reply is larger than the socket's buffers, and more than half of the user's share.
    assert connect(1).call(f"XRANGE {large} - +").count(LARGE) == 30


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
