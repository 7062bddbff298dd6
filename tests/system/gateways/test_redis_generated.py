"""Generated sequences of stream commands, against Redis and against two gateways in turn."""

import random

import pytest
import redis

from system.gateways.redis_support import RedisGateway, RedisServer
from system.harness.deployment import unique

COMMANDS = 300
# Idle times that no test reaches by waiting.
LONG_MS, LONGER_MS = 10_000_000, 20_000_000


@pytest.fixture(scope="module")
def gateways(broker):
    return [RedisGateway(broker).start() for _ in range(2)]


@pytest.fixture(scope="module")
def reference(broker):
    return RedisServer(broker).start()


class Generator:
    """Commands on the key `KEY`. The word `#N` stands for the ID of the Nth entry, which differs between servers."""

    def __init__(self, seed, has_explicit_ids):
        self.random, self.has_explicit_ids = random.Random(seed), has_explicit_ids
        self.entries = 0
        self.time = 1

    def choose(self, *choices):
        return self.random.choice(choices)

    def entry(self):
        return f"#{self.random.randrange(max(0, self.entries - 12), self.entries)}" if self.entries else "0-1"

    def entries_list(self):
        return " ".join(sorted({self.entry() for _ in range(self.choose(1, 2, 5))}))

    def bound(self, extreme):
        choices = [extreme, self.entry(), f"({self.entry()}"]
        if self.has_explicit_ids:
            time = max(1, self.time - self.random.randrange(6))
            choices += [str(time), f"({time}", f"{time}-1"]
        return self.choose(*choices)

    def new_id(self):
        if not self.has_explicit_ids:
            return "*"
        self.time += self.choose(0, 0, 1, 3)
        return f"{self.time}{self.choose('', '-*', '-*', '-1', '-7')}"

    def command(self):
        choose = self.choose
        group, consumer = choose("g1", "g1", "g1", "g2"), choose("ann", "bob", "cy")
        count = choose("", "COUNT 1", "COUNT 3")
        trim = choose(f"MAXLEN {choose(0, 1, 4, 9)}", f"MINID {self.entry()}")
        start = choose("0", "$", self.entry())
        claim = choose("", "JUSTID", "FORCE", f"IDLE {LONGER_MS}", "RETRYCOUNT 7", "FORCE JUSTID")
        idle = choose(0, 0, LONG_MS)
        weights = {
            f"XADD KEY {self.new_id()} n {self.entries} key k": 25,
            f"XADD KEY NOMKSTREAM {trim} {self.new_id()} value v": 2,
            f"XTRIM KEY {trim}": 2,
            choose("XLEN KEY", "EXISTS KEY KEY", "TYPE KEY", "TTL KEY"): 3,
            f"XRANGE KEY {self.bound('-')} {self.bound('+')} {count}": 5,
            f"XREVRANGE KEY {self.bound('+')} {self.bound('-')} {count}": 5,
            f"XREAD {count} STREAMS KEY {start}": 5,
            f"XGROUP CREATE KEY {group} {start} {choose('', 'MKSTREAM')}": 5,
            f"XGROUP SETID KEY {group} {start}": 2,
            choose(f"XGROUP DESTROY KEY {group}", f"XGROUP DELCONSUMER KEY {group} {consumer}"): 1,
            f"XREADGROUP GROUP {group} {consumer} {count} {choose('', '', '', 'NOACK')} STREAMS KEY >": 15,
            f"XREADGROUP GROUP {group} {consumer} {count} STREAMS KEY {choose('0', self.entry())}": 5,
            f"XACK KEY {group} {self.entries_list()}": 5,
            f"XPENDING KEY {group}": 3,
            f"XPENDING KEY {group} IDLE {idle} {self.bound('-')} {self.bound('+')} 9 {choose('', consumer)}": 8,
            f"XCLAIM KEY {group} {consumer} {idle} {self.entries_list()} {claim}": 6,
            f"XAUTOCLAIM KEY {group} {consumer} {idle} {self.bound('-')} {count} {choose('', 'JUSTID')}": 6,
            choose("XINFO STREAM KEY", "XINFO GROUPS KEY"): 4,
            "DEL KEY": 0.3,
        }
        return self.random.choices(list(weights), weights.values())[0]


class Run:
    """One server's side of a comparison."""

    COMPARED_FIELDS = {"name", "pending", "last-delivered-id", "length", "groups", "first-entry"}

    def __init__(self, key):
        self.key, self.ids = key, []

    def expand(self, word):
        prefix, _, number = word.partition("#")
        return prefix + self.ids[int(number)] if number else word.replace("KEY", self.key)

    def abstract(self, reply):
        if isinstance(reply, list):
            return [self.abstract(item) for item in reply]
        return f"#{self.ids.index(reply)}" if reply in self.ids else reply

    def fields(self, reply):
        return {name: value for name, value in zip(reply[::2], reply[1::2]) if name in self.COMPARED_FIELDS}

    def call(self, connection, command):
        connection.send_command(*map(self.expand, command.split()))
        try:
            reply = connection.read_response()
        except redis.ResponseError as error:
            code = str(error).split()[0]
            return code if code in ("NOGROUP", "BUSYGROUP") else "ERR"

        if command.startswith("XADD") and reply:
            self.ids.append(reply)
        reply = self.abstract(reply)

        # Leave out times, and the counters that Redis only estimates.
        if command.startswith("XINFO STREAM"):
            return self.fields(reply)
        if command.startswith("XINFO GROUPS"):
            return [self.fields(group) for group in reply]
        if command.startswith("XPENDING") and "IDLE" in command:
            return [(entry, consumer, idle >= LONG_MS, deliveries) for entry, consumer, idle, deliveries in reply]
        return reply


def connect(server, cleanup):
    connection = redis.Connection(host="127.0.0.1", port=server.port, protocol=2, decode_responses=True)
    cleanup.callback(connection.disconnect)
    return connection


@pytest.mark.parametrize("has_explicit_ids", [False, True], ids=["automatic", "explicit"])
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 10))])
def test_replies_are_those_of_redis(gateways, reference, cleanup, seed, has_explicit_ids):
    generator, key = Generator(seed, has_explicit_ids), unique("generated:")
    ours, theirs = Run(key), Run(key)
    connections, reference_connection = [connect(gateway, cleanup) for gateway in gateways], connect(reference, cleanup)

    history = []
    for _ in range(COMMANDS):
        history.append(command := generator.command())
        expected = theirs.call(reference_connection, command)
        assert ours.call(generator.choose(*connections), command) == expected, "\n".join(history)
        if command.startswith("DEL"):
            ours.ids, theirs.ids = [], []
        generator.entries = len(theirs.ids)
    assert not has_explicit_ids or ours.ids == theirs.ids
