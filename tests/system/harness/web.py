"""The brokers and services that the cases run against, and an HTTP client for them."""
import base64
import contextlib
import http.client
import json
import os
import signal
import ssl
import subprocess
import urllib.parse
import uuid
from dataclasses import dataclass

import brokers
import served
import services_cases
from cli import BINARY, Cli
from local_cluster import LocalCluster
from waiting import wait_until

# What a client sees while a server is down, or is killed in mid-response.
DISCONNECTED = (OSError, http.client.HTTPException)


def unique(prefix):
    return f"{prefix}-{uuid.uuid4().hex[:8]}"


@dataclass
class Response:
    status: int
    headers: http.client.HTTPMessage
    body: bytes

    @property
    def json(self):
        return json.loads(self.body)

    def ok(self, status=200):
        assert self.status == status, (self.status, self.body[:2000])
        return self.json if self.body else None

    def rejected(self, code, says=""):
        """Asserts an error code, whose first three digits are the status."""
        error = self.ok(int(str(code)[:3]))
        assert error["error_code"] == code and says in error["message"], error


def open_request(method, url, body=None, headers=None, user=None, ca=None):
    """Sends a request, and returns the response before its body is read. A body that is not bytes is sent as JSON."""
    parts, headers = urllib.parse.urlsplit(url), dict(headers or {})
    if parts.scheme == "https":
        connection = http.client.HTTPSConnection(parts.netloc, timeout=90, context=ssl.create_default_context(cafile=ca))
    else:
        connection = http.client.HTTPConnection(parts.netloc, timeout=90)
    if body is not None and not isinstance(body, bytes):
        body = json.dumps(body).encode()
        headers.setdefault("Content-Type", "application/json")
    if user:
        headers["Authorization"] = "Basic " + base64.b64encode(user.encode()).decode()
    connection.request(method, url[len(f"{parts.scheme}://{parts.netloc}"):], body, {"Connection": "close", **headers})
    return connection.getresponse()


def request(*arguments, **options):
    with open_request(*arguments, **options) as response:
        return Response(response.status, response.headers, response.read())


def events(response):
    """Yields the type, ID and data of each Server-Sent Event, and "keep-alive" for a comment."""
    assert response.status == 200, (response.status, response.read())
    fields = {}
    for line in response:
        if not line.endswith(b"\n"):
            return
        name, _, value = line.decode().rstrip("\n").partition(":")
        if line.startswith(b":"):
            yield "keep-alive", None, None
        elif name:
            fields[name] = value.removeprefix(" ")
        elif line == b"\n" and "data" in fields:
            yield fields.get("event", "message"), fields.get("id"), json.loads(fields["data"])
            fields = {}


def local_url(scheme="http"):
    return f"{scheme}://127.0.0.1:{brokers.free_port()}"


def authority(url):
    return url.split("://")[1]


class Stack:
    is_tailwater = True
    ca = None

    def __init__(self, work):
        self.work, self.log, self.processes = work, work / "broker.log", {}
        self.log.touch()
        self.registries, self.apis = [local_url()], [local_url()]
        # The origin of the web pages that may call the HTTP API.
        self.origin = local_url()

    registry = property(lambda self: self.registries[0])
    api = property(lambda self: self.apis[0])
    cli = property(lambda self: Cli("tailwater", self.bootstrap, str(self.work)))

    def launch(self, name, words):
        with self.log.open("a") as log:
            self.processes[name] = subprocess.Popen(list(map(str, words)), stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=log)

    def relaunch(self, name):
        """Kills a process and starts it again."""
        self.processes[name].kill()
        self.processes[name].wait()
        self.launch(name, self.processes[name].args)

    def service_flags(self, index=0):
        return ["--registry", authority(self.registries[index]), "--http", authority(self.apis[index]), "--http-origins", self.origin]

    def wait_until_ready(self):
        def is_ready(url):
            assert all(process.poll() is None for process in self.processes.values()), self.log_tail()
            with contextlib.suppress(*DISCONNECTED):
                return request("GET", f"{url}/ready", ca=self.ca).status == 200

        wait_until("the services are ready", lambda: all(map(is_ready, self.registries + self.apis)), 180)

    def topic(self, partitions=1, configs=None):
        name = unique("orders")
        request("POST", f"{self.api}/v1/topics", {"name": name, "partitions": partitions, "configs": configs or {}}).ok(201)
        wait_until("the topic has leaders", lambda: request("GET", f"{self.api}/v1/topics/{name}/records").status == 200)
        return name

    def log_tail(self):
        return self.log.read_text()[-2000:]

    def close(self):
        for process in self.processes.values():
            process.kill()
            process.wait()


class Single(Stack):
    def start(self, *flags):
        self.bootstrap, self.console = authority(local_url()), local_url()
        services = ["--services", "console,registry,http", "--console", authority(self.console), "--console-messages", "true"]
        self.launch("broker", [BINARY, *served.serve(self.work, "--listen", self.bootstrap, *services, *self.service_flags(), *flags)])
        self.wait_until_ready()

    def services_pid(self):
        return services_cases.services_process(served.Served(self.processes["broker"], self.log, self.log))

    def kill_services(self):
        """Kills the supervised services process, which the broker then restarts."""
        os.kill(self.services_pid(), signal.SIGKILL)


class Secured(Single):
    def start(self):
        secure = self.work / "data/secure"
        self.ca, self.admin = secure / "ca.pem", ["-F", secure / "client.properties"]
        self.registries, self.apis = [local_url("https")], [local_url("https")]
        # The first start creates the certificates and the administrator, who then creates the registry's user.
        with served.started(*served.serve(self.work, "--secure", "--listen", authority(local_url()))) as broker:
            self.bootstrap = broker.address()
            identity = self.user("registry", "topic:_schemas=create,read,write,describe-configs", "transactional-id:tailwater-registry-_schemas=write")
        tls = ["--services-tls-cert", secure / "server.pem", "--services-tls-key", secure / "server-key.pem", "--services-ca", self.ca]
        super().start("--secure", *tls, "--registry-client-config", self.properties(identity), "--audit-log", self.work / "audit.log")

    def user(self, name, *grants):
        """Creates a user with grants of the form RESOURCE=OPERATIONS. Returns USER:PASSWORD."""
        password = unique("password")
        self.cli.run("users", "add", name, *self.admin, stdin=password.encode())
        for resource, operations in (grant.split("=") for grant in grants):
            self.cli.run("acls", "allow", name, operations, resource, *self.admin)
        return f"{name}:{password}"

    def properties(self, user):
        name, password = user.split(":")
        path = self.work / f"{name}.properties"
        settings = ["security.protocol=SASL_SSL", "sasl.mechanism=SCRAM-SHA-256", f"ssl.ca.location={self.ca}"]
        path.write_text("\n".join([*settings, f"sasl.username={name}", f"sasl.password={password}"]))
        path.chmod(0o600)
        return path


class TwoInstances(Stack):
    """Two `tailwater services` processes for brokers that a subclass starts."""

    def start_services(self):
        self.registries, self.apis = [local_url(), local_url()], [local_url(), local_url()]
        for index in range(2):
            self.launch(index, [BINARY, "services", "-b", self.bootstrap, "--services", "registry,http", *self.service_flags(index)])
        self.wait_until_ready()


class Cluster(TwoInstances):
    def start(self):
        self.cluster, self.kills = LocalCluster(self.work, flags=["--shards", "1"]), 0
        self.cluster.form()
        self.bootstrap = ",".join(f"127.0.0.1:{port}" for port in self.cluster.ports.values())
        self.start_services()

    def restart_broker(self):
        node, self.kills = 1 + self.kills % 3, self.kills + 1
        self.cluster.processes[node].kill()
        self.cluster.processes[node].wait()
        self.cluster.start(node)
        self.cluster.wait_until_formed()

    def close(self):
        super().close()
        self.cluster.kill()
        self.cluster.wait()


class Kafka(TwoInstances):
    is_tailwater = False

    def start(self):
        self.processes["kafka"], self.bootstrap = brokers.start_kafka(self.work, ["offsets.topic.num.partitions=1", "transaction.state.log.num.partitions=1"])
        brokers.wait_port(self.processes["kafka"], self.bootstrap, 180)
        self.start_services()


STACKS = {"single": Single, "secured": Secured, "revoked": Secured, "cluster": Cluster, "kafka": Kafka, "openapi": Single}
