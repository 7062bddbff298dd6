"""Redis and the Redis gateway behind one interface, and a connection that shows the protocol's bytes."""

import re
import socket
import subprocess

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from system.harness.ports import free_port, wait_for_port
from system.harness.process import TIMEOUT_S, Process
from system.harness.services import ServicesProcess
from system.harness.web import request


def parse_id(entry_id):
    """Returns the two numbers of an ID. The second number of an automatic ID is the offset plus one."""
    return tuple(map(int, (entry_id.decode() if isinstance(entry_id, bytes) else entry_id).split("-")))


def ids_of(entries):
    return [entry_id for entry_id, _ in entries]


def without_times(reply):
    """Replaces the time in each automatic ID with `T`."""
    if isinstance(reply, list | tuple):
        return type(reply)(map(without_times, reply))
    if isinstance(reply, bytes):
        return without_times(reply.decode())
    return re.sub(r"\b\d{13}-(?=\d)", "T-", reply) if isinstance(reply, str) else reply


class RawConnection:
    def __init__(self, port, source=None):
        self.socket = socket.create_connection(("127.0.0.1", port), TIMEOUT_S, source and (source, 0))
        self.file = self.socket.makefile("rb")

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.file.close()
        self.socket.close()

    def send(self, *lines):
        self.socket.sendall("".join(f"{line}\r\n" for line in lines).encode())

    def reply(self):
        """Returns the lines of the next reply, joined by spaces and without the lengths of strings."""
        line = self.file.readline().decode().rstrip()
        assert line, "the connection is closed"
        if line[0] == "$" and line != "$-1":
            return self.file.read(int(line[1:]) + 2)[:-2].decode()
        items = int(line[1:]) * (2 if line[0] == "%" else 1) if line[0] in "*>%" else 0
        return " ".join([line, *(self.reply() for _ in range(items))])

    def call(self, line):
        self.send(line)
        return self.reply()

    def rest(self):
        """Returns all that arrives until the server closes the connection."""
        return self.file.read().decode()


class RedisEndpoint:
    """The clients of a server at `port`."""

    def __init__(self, port):
        self.port = int(port)

    def client(self, user=None, **options):
        """Returns a redis-py client for NAME:PASSWORD. It does not retry, which would hide a closed connection."""
        credentials = dict(zip(("username", "password"), user.split(":"))) if user else {}
        return redis.Redis(
            "127.0.0.1", self.port, socket_timeout=TIMEOUT_S, retry=Retry(NoBackoff(), 0), **credentials, **options
        )

    def raw(self, user=None):
        connection = RawConnection(self.port)
        if user:
            assert connection.call(f"AUTH {user.replace(':', ' ')}") == "+OK"
        return connection

    def redis_cli(self, *words, stdin=""):
        words = map(str, ["redis-cli", "-p", self.port, *words])
        return subprocess.run(
            list(words), input=stdin, capture_output=True, text=True, timeout=TIMEOUT_S, check=True
        ).stdout.split()


class RedisServer(RedisEndpoint, Process):
    """Redis, which runs as long as the deployment `broker`."""

    def __init__(self, broker, *flags):
        RedisEndpoint.__init__(self, free_port())
        Process.__init__(self, broker.work / "redis.log")
        self.broker, self.flags = broker, flags
        broker.processes.append(self)

    def start(self):
        self.spawn(
            "redis-server", "--bind", "127.0.0.1", "--port", self.port, "--save", "", *self.flags, cwd=self.broker.work
        )
        wait_for_port(self.process, f"127.0.0.1:{self.port}", TIMEOUT_S)
        return self

    def wait_for_blocked(self, count):
        self.broker.wait(f"{count} clients are blocked", lambda: self.client().info()["blocked_clients"] == count)


class RedisGateway(RedisEndpoint, ServicesProcess):
    def __init__(self, broker, *flags):
        ServicesProcess.__init__(self, broker, ["redis"], *flags)
        RedisEndpoint.__init__(self, self.urls["redis"].rpartition(":")[2])

    def get(self, path):
        return request("GET", self.urls["redis"] + path, user=self.broker.root)

    def metric(self, name):
        return int(self.get("/metrics").body.decode().split(f"\ntailwater_redis_{name} ")[1].split()[0])

    def wait_for_blocked(self, count):
        self.broker.wait(f"{count} clients are blocked", lambda: self.metric("blocked_clients") == count)
