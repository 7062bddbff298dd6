"""The processes of the cluster under test, and the requests and tools that inspect it."""
import base64
import contextlib
import hashlib
import hmac
import os
import re
import signal
import ssl
import subprocess
import time
from dataclasses import dataclass

import network
import protocol
from cli import BINARY
from clients import JAVA, SCRATCH
from waiting import wait_until

APIS = protocol.definitions()
CLASSPATH = f"{SCRATCH}/classes/java:{SCRATCH}/java/jars/*"
VOTERS = "1@h1:9093,2@h2:9093,3@h3:9093"
# The engine and shard count of node N are entry (N - 1) modulo 3.
SHAPES = [("uring", 2), ("glommio", 1), ("epoll", 3)]
# No check depends on speed, so this only limits how long a failing test hangs.
TIMEOUT_S = 240
# The default log filter, without the event loop stalls that processes cause each other by sharing CPUs.
ENVIRONMENT = {"TAILWATER_LOG": "warn,tailwater_cluster=info,tailwater_shards::engine::stall=off", **os.environ}


class AuthenticationFailed(Exception):
    pass


@dataclass
class Login:
    """SCRAM-SHA-512 credentials: a user's, or a delegation token's ID and HMAC."""

    name: str
    password: str
    is_token: bool = False

    def authenticate(self, connection):
        def exchange(message):
            response = connection.call(36, 1, {"auth_bytes": message})
            if response["error_code"]:
                raise AuthenticationFailed(response["error_message"])
            return response["auth_bytes"].decode()

        connection.call(17, 1, {"mechanism": "SCRAM-SHA-512"})
        first = f"n={self.name},r={os.urandom(12).hex()}" + ",tokenauth=true" * self.is_token
        challenge = exchange(f"n,,{first}")
        fields = dict(field.split("=", 1) for field in challenge.split(","))
        salted = hashlib.pbkdf2_hmac("sha512", self.password.encode(), base64.b64decode(fields["s"]), int(fields["i"]))
        key, final = hmac.digest(salted, b"Client Key", "sha512"), f"c=biws,r={fields['r']}"
        signature = hmac.digest(hashlib.sha512(key).digest(), f"{first},{challenge},{final}".encode(), "sha512")
        exchange(f"{final},p={base64.b64encode(bytes(a ^ b for a, b in zip(key, signature))).decode()}")


class Node:
    """A `tailwater serve` process on a host of the test network, with its data directory and log."""

    def __init__(self, cluster, node_id, flags, host=None):
        self.cluster, self.id, self.flags, self.host = cluster, node_id, list(flags), host or node_id
        self.address = f"h{self.host}:{network.CLIENT_PORT}"
        self.data, self.log = cluster.work / f"h{self.host}", cluster.work / f"h{self.host}.log"
        self.engine, self.shards = SHAPES[(node_id - 1) % len(SHAPES)]
        self.environment = ENVIRONMENT
        self.process = None

    def __repr__(self):
        return f"node {self.id}"

    def launcher(self):
        """Returns the prefix of the node's command line."""
        return network.on(self.host)

    def start(self, *flags, command="serve"):
        engine, shards = self.engine, self.shards
        # Otherwise shard 0 of every node would be on the same CPU.
        cpus = sorted(os.sched_getaffinity(0))
        cpus = ",".join(dict.fromkeys(str(cpus[(self.host + shard) % len(cpus)]) for shard in range(shards)))
        own = ["--node-id", self.id, "--data-dir", self.data, "--engine", engine, "--shards", shards, "--cpus", cpus]
        sizes = ["--memory", self.cluster.memory, "--wal-size", "64MiB", "--disk-reserve", "64MiB"]
        settings = [word for key, value in self.cluster.settings.items() for word in ("--set", f"{key}={value}")]
        words = [*self.launcher(), BINARY, command, *own, *sizes, *settings, *self.flags, *flags]
        with self.log.open("a") as log:
            streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            self.process = subprocess.Popen(list(map(str, words)), env=self.environment, **streams)

    def wait_for_exit(self):
        status, self.process = self.process.wait(TIMEOUT_S), None
        return status

    def kill(self):
        self.process.kill()
        self.wait_for_exit()

    def stop(self):
        self.process.terminate()
        status = self.wait_for_exit()
        assert status == 0, f"{self} exited with status {status} after SIGTERM"

    def expect_error(self, pattern):
        """Waits until the process fails, and checks its last message."""
        status, message = self.wait_for_exit(), self.log.read_text().splitlines()[-1]
        assert status > 0 and re.search(pattern, message), f"{self} exited with status {status}: {message}"
        self.cluster.say(f"{self} on h{self.host} exited: {message}")

    @contextlib.contextmanager
    def paused(self):
        self.process.send_signal(signal.SIGSTOP)
        yield
        self.process.send_signal(signal.SIGCONT)

    def call(self, key, version, request, login=None):
        """Sends a request on a new connection, and returns the response."""
        with contextlib.closing(protocol.Connection(self.address, APIS)) as connection:
            if self.cluster.secure:
                context = ssl.create_default_context(cafile=self.cluster.secure / "ca.pem")
                connection.socket = context.wrap_socket(connection.socket, server_hostname=f"h{self.host}")
                (login or Login("admin", (self.cluster.secure / "admin.password").read_text().strip())).authenticate(connection)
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


class Cluster:
    def __init__(self, work, settings):
        self.work, self.nodes, self.began = work, {}, time.monotonic()
        self.overrides = dict(each.split("=", 1) for each in settings)
        self.settings = {
            "group.consumer.heartbeat.interval.ms": 3000,
            "group.initial.rebalance.delay.ms": 0,
            # Each replica compacts on its own schedule, after which their batches could not be compared.
            "log.cleaner.min.compaction.lag.ms": 86_400_000,
            **self.overrides,
        }
        self.memory = "512MiB"  # `--memory` of each node
        self.secure = None  # the `secure` directory, if clients must authenticate
        self.monitors = []  # functions that raise if something has failed; called during every wait

    def say(self, text):
        print(f"{time.strftime('%H:%M:%S', time.gmtime())} {text}", flush=True)

    def configure(self, settings):
        """Adds settings for nodes that start later, unless the command line overrides them."""
        self.settings.update({**settings, **self.overrides})

    def add(self, node_id, *flags):
        self.nodes[node_id] = Node(self, node_id, flags)
        return self.nodes[node_id]

    def add_voters(self, *flags):
        return [self.add(node_id, "--rack", rack, "--voters", VOTERS, *flags) for node_id, rack in enumerate("abc", 1)]

    def form(self):
        """Starts a cluster of three voters."""
        for node in self.add_voters():
            node.start()
        self.wait_until_replicated()
        self.say("the cluster has formed")

    def secret_file(self):
        """Returns the argument for --cluster-secret-file."""
        file = self.work / "cluster.secret"
        if not file.exists():
            file.touch(0o600)
            file.write_text(os.urandom(24).hex())
        return file

    def running(self):
        return [node for node in self.nodes.values() if node.process]

    def others(self, node):
        return [other for other in self.running() if other is not node]

    @property
    def bootstrap(self):
        return ",".join(node.address for node in self.nodes.values())

    def wait(self, what, condition):
        """Waits for a condition and returns its value. A failed connection counts as false."""
        notices = [time.monotonic() + 30]

        def attempt():
            if notices and time.monotonic() > notices[0]:
                notices.clear()
                self.say(f"still waiting until {what}")
            for node in self.running():
                assert node.process.poll() is None, f"{node} exited with status {node.process.returncode}"
            for monitor in self.monitors:
                monitor()
            with contextlib.suppress(OSError, protocol.Closed):
                if result := condition():
                    return result
            time.sleep(0.2)
            return None

        return wait_until(what, attempt, TIMEOUT_S)

    def wait_until_replicated(self):
        """Waits until all running nodes see each other, and every partition has a leader and a full ISR."""

        def is_replicated(node):
            metadata = node.metadata()
            states = [state for topic in metadata["topics"] for state in topic["partitions"]]
            return {broker["node_id"] for broker in metadata["brokers"]} == {each.id for each in self.running()} and all(
                state["leader_id"] >= 0 and set(state["isr_nodes"]) == set(state["replica_nodes"]) for state in states
            )

        try:
            self.wait("all replicas are in sync", lambda: all(map(is_replicated, self.running())))
        except TimeoutError:
            for node in self.running():
                incomplete = {key: state for key, state in node.partitions().items() if set(state["isr_nodes"]) != set(state["replica_nodes"])}
                self.say(f"{node} reports these incomplete ISRs: {incomplete}")
            raise

    def controller(self):
        return self.wait("there is a controller", lambda: self.nodes.get((self.running()[0].quorum() or {}).get("leader_id")))

    def leader(self, topic, index):
        def find():
            return self.nodes.get(self.running()[0].partitions(topic).get((topic, index), {}).get("leader_id"))

        return self.wait(f"{topic}-{index} has a leader", find)

    def create_topic(self, name, partitions, factor=-1):
        configs = [{"name": "segment.bytes", "value": str(1 << 20)}]
        topic = {"name": name, "num_partitions": partitions, "replication_factor": factor, "configs": configs}
        request = {"topics": [topic], "timeout_ms": 10_000}
        # TOPIC_ALREADY_EXISTS follows an attempt that timed out.
        self.wait(f"{name} is created", lambda: self.running()[0].call(19, 5, request)["topics"][0]["error_code"] in (0, 36))
        self.wait(f"all nodes know {name}", lambda: all(node.partitions(name) for node in self.running()))

    def _run(self, words, stdin):
        done = subprocess.run(list(map(str, words)), input=stdin, capture_output=True, text=True, timeout=2 * TIMEOUT_S, check=False)
        with (self.work / "tools.log").open("a") as log:
            log.write(f"$ {' '.join(map(str, words))}\n{done.stdout}{done.stderr}")
        assert done.returncode == 0, f"{words} exited with status {done.returncode}: {done.stdout}{done.stderr}"
        return done.stdout

    def command(self, *words, at=None, stdin=""):
        """Runs a `tailwater` command as the administrator, and returns its output."""
        login = ["-F", self.secure / "client.properties"] if self.secure else []
        return self._run([BINARY, *words, "-b", at.address if at else self.bootstrap, *login], stdin)

    def tool(self, name, *words):
        """Runs one of Kafka's tools, and returns its output."""
        return self._run([*JAVA, "-cp", CLASSPATH, f"org.apache.kafka.tools.{name}", "--bootstrap-server", self.bootstrap, *words], "")

    def check_logs(self):
        """Fails if any node has logged a panic or the loss of committed records."""
        for log in self.work.glob("h?.log"):
            for line in log.read_text(errors="replace").splitlines():
                assert not re.search("panicked|committed records were lost", line), f"{log.name}: {line}"
