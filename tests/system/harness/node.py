"""A broker process, and the requests that inspect it."""

import base64
import contextlib
import hashlib
import hmac
import os
import re
import ssl
from dataclasses import dataclass

from system.harness import network, protocol
from system.harness.cli import BINARY
from system.harness.metrics import Scrape
from system.harness.ports import free_port
from system.harness.process import Process

APIS = protocol.definitions()
# The default log filter, without the event loop stalls that processes cause each other by sharing CPUs.
LOG_FILTER = os.environ.get(
    "TAILWATER_LOG", "warn,tailwater::state=info,tailwater_cluster=info,tailwater_shards::engine::stall=off"
)


class AuthenticationFailed(Exception):
    pass


@dataclass
class Login:
    """SCRAM credentials: a user's, or a delegation token's ID and HMAC."""

    name: str
    password: str
    is_token: bool = False
    hash: str = "sha512"

    def authenticate(self, connection):
        def exchange(message):
            response = connection.call(36, 1, {"auth_bytes": message})
            if response["error_code"]:
                raise AuthenticationFailed(response["error_message"])
            return response["auth_bytes"].decode()

        connection.call(17, 1, {"mechanism": f"SCRAM-SHA-{self.hash[3:]}"})
        first = f"n={self.name},r={os.urandom(12).hex()}" + ",tokenauth=true" * self.is_token
        challenge = exchange(f"n,,{first}")
        fields = dict(field.split("=", 1) for field in challenge.split(","))
        salted = hashlib.pbkdf2_hmac(self.hash, self.password.encode(), base64.b64decode(fields["s"]), int(fields["i"]))
        key, final = hmac.digest(salted, b"Client Key", self.hash), f"c=biws,r={fields['r']}"
        signature = hmac.digest(
            hashlib.new(self.hash, key).digest(), f"{first},{challenge},{final}".encode(), self.hash
        )
        exchange(f"{final},p={base64.b64encode(bytes(a ^ b for a, b in zip(key, signature))).decode()}")


class Broker(Process):
    """A process of Tailwater or of Apache Kafka. Subclasses set `cluster`, `id` and `address`."""

    def call(self, key, version, request, login=None):
        """Sends a request on a new connection, and returns the response."""
        with contextlib.closing(protocol.Connection(self.address, APIS)) as connection:
            if self.cluster.secure:
                context = ssl.create_default_context(cafile=self.cluster.ca)
                connection.socket = context.wrap_socket(connection.socket, server_hostname=self.address.split(":")[0])
                (login or Login("admin", (self.cluster.secure / "admin.password").read_text().strip())).authenticate(
                    connection
                )
            return connection.call(key, version, request)

    def metadata(self):
        return self.call(3, 12, {"topics": None})

    def partitions(self, topic=None):
        """Returns this node's view of the partitions of one or all topics, by (topic, index)."""
        topics = [each for each in self.metadata()["topics"] if topic in (None, each["name"])]
        return {(each["name"], state["partition_index"]): state for each in topics for state in each["partitions"]}

    def quorum(self):
        request = {"topics": [{"topic_name": "__cluster_metadata", "partitions": [{"partition_index": 0}]}]}
        topics = self.call(55, 2, request)["topics"]
        state = topics[0]["partitions"][0] if topics else None
        return state if state and state["error_code"] == 0 else None


class Node(Broker):
    """A `tailwater serve` process on loopback. Its files are named after `host`, which defaults to its ID."""

    binary = BINARY

    def __init__(self, cluster, node_id, flags, host=None):
        self.cluster, self.id, self.flags, self.host = cluster, node_id, list(flags), host or node_id
        super().__init__(cluster.work / f"h{self.host}.log", {"TAILWATER_LOG": LOG_FILTER, **cluster.environment})
        self.data = cluster.data_dirs.get(node_id, cluster.work / f"h{self.host}")
        self.engine, self.shards = cluster.shapes[(node_id - 1) % len(cluster.shapes)]
        self.address, self.cluster_address, self.admin = self.choose_addresses()
        self.listeners, self.voter = self.address, f"{node_id}@{self.cluster_address}"
        cluster.processes.append(self)

    def __repr__(self):
        return f"node {self.id}"

    def choose_addresses(self):
        """Returns the addresses for clients, for other nodes and for the admin API."""
        return [f"127.0.0.1:{free_port()}" for _ in range(3)]

    def command_line(self, command):
        return [self.binary, command, "--listen", self.listeners, "--admin", self.admin, "--poll", "park"]

    def start(self, *flags, command="serve"):
        """Starts the process without waiting for it. `flags` apply only to this startup."""
        # Otherwise shard 0 of every node would be on the same CPU.
        cpus = sorted(os.sched_getaffinity(0))
        cpus = ",".join(dict.fromkeys(str(cpus[(self.host + shard) % len(cpus)]) for shard in range(self.shards)))
        own = ["--node-id", self.id, "--data-dir", self.data, "--shards", self.shards, "--cpus", cpus]
        engine = ["--engine", self.engine] if self.engine else []
        self.spawn(*self.command_line(command), *own, *engine, *self.cluster.node_flags(), *self.flags, *flags)

    def start_and_wait(self, *flags, command="serve"):
        self.start(*flags, command=command)
        self.cluster.wait(f"{self} has started", self.metadata)

    def features(self):
        """Returns the highest supported and the finalized feature levels, each by name."""
        response = self.call(18, 4, {"client_software_name": "test", "client_software_version": "1"})
        supported = {it["name"]: it["max_version"] for it in response["supported_features"]}
        return supported, {it["name"]: it["max_version_level"] for it in response["finalized_features"]}

    def metric(self, name, **labels):
        """Returns the sum of the matching series."""
        return sum(Scrape(self.admin).values(name, **labels))

    def wait_for_log(self, pattern):
        self.cluster.wait(f"{self} logs {pattern!r}", lambda: re.search(pattern, self.log.read_text()))

    def list_offset(self, topic, index, timestamp):
        """Returns the result of ListOffsets, and retries after errors."""
        wanted = {"partition_index": index, "current_leader_epoch": -1, "timestamp": timestamp}
        request = {"replica_id": -1, "topics": [{"name": topic, "partitions": [wanted]}]}

        def attempt():
            found = self.call(2, 9, request)["topics"][0]["partitions"][0]
            return found["error_code"] == 0 and found

        return self.cluster.wait(f"ListOffsets({timestamp}) succeeds for {topic}-{index}", attempt)["offset"]


class NamespaceNode(Node):
    """A node on a host of the test network, with the default listeners and no admin API."""

    def choose_addresses(self):
        return f"h{self.host}:{network.CLIENT_PORT}", f"h{self.host}:{network.CLUSTER_PORT}", None

    def command_line(self, command):
        return [*network.on(self.host), self.binary, command]
