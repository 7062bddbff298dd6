"""Applications with their default settings, against the Redis gateway and against Redis."""

import asyncio
import json
import os
import subprocess
import sys

import pytest
from faststream.redis import RedisBroker, StreamSub

from system import ROOT
from system.gateways.redis_support import RedisGateway, RedisServer
from system.harness.deployment import unique
from system.harness.installation import CACHE, SERVICES
from system.harness.process import TIMEOUT_S


@pytest.fixture(scope="module", params=[RedisGateway, pytest.param(RedisServer, marks=pytest.mark.slow)])
def server(request, broker):
    return request.param(broker).start()


@pytest.fixture
def url(server):
    return f"redis://127.0.0.1:{server.port}"


def test_example_of_groups(url):
    printed = subprocess.check_output([sys.executable, ROOT / "examples/gateways/redis_groups.py", url], text=True)
    assert printed.splitlines() == ["alice got 0", "alice got 1", "bob got 2", "bob took over 1", "pending: 0"]


def test_faststream_shares_a_stream_and_reclaims_a_failed_message(server, url):
    key = unique("app:orders")

    async def run():
        broker, handled, reclaimed = RedisBroker(url), asyncio.Queue(), asyncio.Queue()

        async def handle(number: int):
            handled.put_nowait(number)
            if number == 3:
                raise ValueError("the handler fails")

        async def reclaim(number: int):
            reclaimed.put_nowait(number)

        for consumer in "first", "second":
            broker.subscriber(stream=StreamSub(key, group="workers", consumer=consumer))(handle)

        @broker.subscriber("app:echo")
        async def echo(text: str):
            return text.upper()

        async with asyncio.timeout(TIMEOUT_S), broker:
            await broker.start()
            for number in range(20):
                await broker.publish(number, stream=key, maxlen=1000)
            assert sorted([await handled.get() for _ in range(20)]) == list(range(20))
            assert await (await broker.request("hello", "app:echo")).decode() == "HELLO"
            await asyncio.to_thread(wait_for_pending, 1)

            rescuer = broker.subscriber(stream=StreamSub(key, group="workers", consumer="third", min_idle_time=1))
            rescuer(reclaim)
            await rescuer.start()
            assert await reclaimed.get() == 3
            await asyncio.to_thread(wait_for_pending, 0)

    def wait_for_pending(count):
        with server.client() as client:
            server.broker.wait(f"{count} are pending", lambda: client.xpending(key, "workers")["pending"] == count)

    asyncio.run(run())


@pytest.mark.parametrize("adapter", ["channels", "streams"])
def test_socket_io_servers_reach_each_others_clients(url, adapter):
    printed = subprocess.check_output(
        ["node", SERVICES / "node/socket_io.js", url, adapter],
        env={**os.environ, "NODE_PATH": f"{CACHE}/node/node_modules"},
        timeout=TIMEOUT_S,
    )
    assert json.loads(printed) == {
        "sockets": 2,
        "received": list(range(250)),
        "acks": ["ok", "ok"],
        "servers": ["pong"],
    }
