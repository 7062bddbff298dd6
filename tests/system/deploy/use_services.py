"""Uses the registry, the HTTP API, the analytics service and every gateway of a new deployment, on their usual ports.

packaging/check runs this as a program, with the command line in $BROKER_BIN:

  python -m system.deploy.use_services HOST DIRECTORY
"""

import json
import ssl
import sys
from pathlib import Path

import grpc
import paho.mqtt.publish
import proton
import psycopg
import redis
from proton.utils import BlockingConnection

from system.analytics.modules import copying_module
from system.gateways.api_clients import PRODUCE, basic, pb, stubs
from system.harness.cli import BINARY
from system.harness.tools import run
from system.harness.waiting import wait_until
from system.harness.web import DISCONNECTED, request

TOPIC = "messages"
WRITERS = ["amqp", "graphql", "grpc", "http", "mqtt", "redis"]
TIMEOUT_S = 240


def record(writer):
    return json.dumps({"writer": writer})


class Deployment:
    def __init__(self, host, ca, password):
        self.host, self.ca, self.password = host, ca, password
        self.user, self.login = password and "admin", password and f"admin:{password}"

    def url(self, port, scheme="http"):
        return f"{scheme}{'s' if self.ca else ''}://{self.host}:{port}"

    def http(self, method, port, path, body=None):
        return request(method, self.url(port) + path, body, user=self.login, ca=self.ca)

    def is_ready(self, port):
        try:
            return self.http("GET", port, "/ready").status == 200
        except DISCONNECTED:
            return False

    def tailwater(self, *words):
        properties = [
            "security.protocol=SASL_SSL",
            f"ssl.ca.location={self.ca}",
            "sasl.username=admin",
            f"sasl.password={self.password}",
        ]
        return run(BINARY, *words, "-b", f"{self.host}:9092", *(f"-X{each}" for each in properties if self.ca))

    def analytics(self, *words):
        return self.tailwater(*words, "--analytics-url", self.url(8084))

    def use_registry(self):
        # The second version is compared with the first, in a worker process.
        for schema in ('"int"', '"long"'):
            self.http("POST", 8081, "/subjects/numbers/versions", {"schema": schema}).ok()
        assert self.http("GET", 8081, "/subjects/numbers/versions").ok() == [1, 2]

    def write_through_each_protocol(self):
        self.http("POST", 8082, f"/v1/topics/{TOPIC}/records", record("http").encode()).ok()
        variables = {"topic": TOPIC, "records": [{"value": {"text": record("graphql")}}]}
        self.http("POST", 4000, "/graphql", {"query": PRODUCE, "variables": variables}).ok()

        login = {"username": self.user, "password": self.password}
        tls = self.ca and ssl.create_default_context(cafile=self.ca)
        paho.mqtt.publish.single("a", record("mqtt"), qos=2, hostname=self.host, auth=self.user and login, tls=tls)
        redis.Redis(self.host, ssl=bool(self.ca), ssl_ca_certs=self.ca, socket_timeout=TIMEOUT_S, **login).publish(
            "a", record("redis")
        )

        address = f"{self.host}:50051"
        channel = (
            grpc.secure_channel(address, grpc.ssl_channel_credentials(self.ca.read_bytes()))
            if self.ca
            else grpc.insecure_channel(address)
        )
        produce = pb.ProduceRequest(topic=TOPIC, records=[{"value": record("grpc").encode()}])
        stubs.RecordsStub(channel).Produce(produce, metadata=self.login and [("authorization", basic(self.login))])
        channel.close()

        options = {}
        if self.ca:
            options = {
                "ssl_domain": proton.SSLDomain(proton.SSLDomain.MODE_CLIENT),
                "user": self.user,
                "password": self.password,
            }
            options["ssl_domain"].set_trusted_ca_db(str(self.ca))
        amqp = BlockingConnection(self.url(5672, "amqp"), timeout=TIMEOUT_S, **options)
        amqp.create_sender(f"/topics/{TOPIC}").send(proton.Message(record("amqp").encode(), inferred=True))
        amqp.close()

    def wait_for_writers(self, table):
        def writers():
            try:
                with psycopg.connect(host=self.host, port=5433, user="admin", password=self.password) as connection:
                    return sorted(row[0] for row in connection.execute(f"SELECT writer FROM {table}"))
            except psycopg.errors.UndefinedTable, psycopg.errors.UndefinedColumn:
                return None

        wait_until(f"{table} has a record of each writer", lambda: writers() == WRITERS, TIMEOUT_S, 1)

    def run_jobs(self, directory):
        self.analytics("transforms", "create", "copy", "--jq", ".", "--input", TOPIC, "--output", "copied")
        compiled = {"module": copying_module(), "outputs": ["compiled"]}
        self.http("POST", 8084, "/v1/transforms", {"name": "compiled", "topic": TOPIC, "transform": compiled}).ok(201)
        self.analytics(
            "pipelines", "create", "pipe", "--source", f"{{topics: [{TOPIC}]}}", "--output", "{topic: piped}"
        )
        self.analytics("query", f"CREATE MATERIALIZED VIEW counts AS SELECT writer, count(*) FROM {TOPIC} GROUP BY 1")
        self.analytics("indexes", "create", "words", "--topic", TOPIC, "--wait")
        assert "mqtt" in self.analytics("search", TOPIC, "writer:mqtt")
        for kind in ("delta", "parquet"):
            self.analytics(
                "sinks",
                "create",
                kind,
                "--topic",
                TOPIC,
                f"--{kind}",
                directory / kind,
                "--commit-interval",
                "1s",
                "--wait",
            )
        for table in ("copied", "compiled", "piped", "counts"):
            self.wait_for_writers(table)


def use_every_service(host, directory, ca=None, password=None):
    """`directory` is where the service may write tables. With TLS and SASL, give the CA's file and the administrator's password."""
    deployment = Deployment(host, ca, password)
    deployment.tailwater("topics", "create", TOPIC, "--if-not-exists")
    for port in (8081, 8082, 8084, 1883, 5672, 6379, 50051, 4000):
        wait_until(f"port {port} is ready", lambda port=port: deployment.is_ready(port), TIMEOUT_S, 1)
    deployment.use_registry()
    deployment.write_through_each_protocol()
    deployment.wait_for_writers(TOPIC)
    deployment.run_jobs(Path(directory))


if __name__ == "__main__":
    use_every_service(*sys.argv[1:])
