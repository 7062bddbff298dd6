"""Authentication, ACLs, TLS and per-user limits of SQL, over HTTP and the PostgreSQL protocol."""
import json
import subprocess
import tempfile
import unittest
from pathlib import Path

import harness
import psycopg
import served
from cli import BINARY
from confluent_kafka import Producer
from sql_case import SqlCase
from stack import Secured, authority, local_url, request


class Security(SqlCase):
    is_secured = True

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.alice = cls.user("alice", "topic:orders=read", "topic:payroll=describe")
        for name in ("orders", "payroll", "hidden"):
            cls.produce(cls.topic(name=name), [("key", {f"{name}_id": 1})])

    def connect(self, user, service=None, **options):
        name, password = user.split(":")
        return self.enterContext(psycopg.connect(host="127.0.0.1", port=(service or self.service).postgres_port, user=name, password=password, autocommit=True, **options))

    def test_caller_sees_only_readable_topics(self):
        self.query("SELECT 1").rejected(40101)
        self.assertEqual(self.column("SELECT payroll_id FROM payroll", user=self.root), [1])
        self.assertEqual(self.rows("SELECT orders_id, current_user FROM latest('orders')", user=self.alice), [[1, "alice"]])
        for sql in ("SELECT count(*) FROM payroll", "DESCRIBE payroll", "SELECT * FROM latest('payroll')", "SELECT 1 FROM orders, hidden", "SELECT * FROM missing"):
            self.query(sql, self.alice).rejected(40301)
        self.service.request("GET", "/v1/tables/payroll", user=self.alice).rejected(40301)
        self.assertEqual(self.service.request("GET", "/v1/tables", user=self.alice).ok(), ["orders"])
        self.assertEqual(self.column("SELECT DISTINCT table_name FROM information_schema.columns", user=self.alice), ["orders"])

    def test_postgres_session_has_the_permissions_of_its_user(self):
        connection = self.connect(self.alice)
        self.assertEqual(connection.execute("SELECT relname FROM pg_class").fetchall(), [("orders",)])
        self.assertEqual(connection.execute("SELECT orders_id FROM orders").fetchall(), [(1,)])
        self.assertRaises(psycopg.errors.InsufficientPrivilege, connection.execute, "SELECT * FROM payroll")

    def test_limits_password_guesses(self):
        for attempt in range(100):
            with self.assertRaisesRegex(psycopg.OperationalError, "rejected the credentials|too many failed") as raised:
                self.connect(f"mallory:guess{attempt}")
            if "too many failed" in str(raised.exception):
                return
        self.fail("the guesses were not limited")

    def test_requires_tls_if_configured(self):
        certificate, key = self.work / "server.pem", self.work / "server-key.pem"
        command = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 1 -subj /CN=test -addext subjectAltName=IP:127.0.0.1"
        subprocess.run([*command.split(), "-out", certificate, "-keyout", key], check=True, capture_output=True)
        service = self.start_service("--services-tls-cert", certificate, "--services-tls-key", key, "--services-ca", certificate, ca=certificate)
        connection = self.connect(self.alice, service, sslmode="verify-full", sslrootcert=str(certificate))
        self.assertEqual(connection.execute("SELECT current_user").fetchall(), [("alice",)])
        self.assertRaisesRegex(psycopg.OperationalError, "requires TLS", self.connect, self.alice, service, sslmode="disable")

    @harness.slow
    def test_limits_running_queries_per_user_and_in_total(self):
        def fill(user):
            responses = [self.open_query("SELECT repeat('x', 1000) FROM range(100000000000)", user, events=True) for _ in range(8)]
            self.assertEqual({response.status for response in responses}, {200})
            return responses

        bob = self.user("bob")
        fill(self.alice)
        self.query("SELECT 1", self.alice).rejected(50301)
        responses = fill(self.root)
        self.query("SELECT 1", bob).rejected(50301)
        responses[0].close()
        self.assertEqual(self.column("SELECT 1", user=bob), [1])


@harness.tailwater_only
class Supervised(unittest.TestCase):
    def test_query_process_reaches_broker_and_registry_over_tls(self):
        stack = SecuredAnalytics(Path(self.enterContext(tempfile.TemporaryDirectory(ignore_cleanup_errors=True))))
        self.addCleanup(stack.close)
        stack.start()
        alice = stack.user("alice", "topic:orders=all")
        stack.cli.run("topics", "create", "orders", *stack.admin)
        schema = {"type": "record", "name": "Order", "fields": [{"name": "amount", "type": "long"}]}
        registered = request("POST", f"{stack.registry}/subjects/orders-value/versions", {"schema": json.dumps(schema)}, user=alice, ca=stack.ca).ok()
        configs = dict(line.split("=", 1) for line in stack.properties(alice).read_text().splitlines())
        producer = Producer({"bootstrap.servers": stack.bootstrap, "log_level": 0, **configs})
        # Avro's zigzag encoding of 21 is 42.
        producer.produce("orders", b"\0" + registered["id"].to_bytes(4, "big") + bytes([42]))
        self.assertEqual(producer.flush(60), 0)
        result = request("POST", f"{stack.api}/v1/query", {"sql": "SELECT amount, current_user FROM orders"}, user=alice, ca=stack.ca).ok()
        self.assertEqual(result["rows"], [[21, "alice"]])


class SecuredAnalytics(Secured):
    """A `serve --secure` broker that supervises the registry and, at `api`, the analytics service."""

    def start(self):
        secure = self.work / "data/secure"
        self.ca, self.admin = secure / "ca.pem", ["-F", secure / "client.properties"]
        self.registries, self.apis, self.bootstrap = [local_url("https")], [local_url("https")], authority(local_url())
        serve = served.serve(self.work, "--secure", "--listen", self.bootstrap)
        with served.started(*serve) as broker:
            self.bootstrap = broker.address()
            registry = self.user("registry", "topic:_schemas=create,read,write,describe-configs", "transactional-id:tailwater-registry-_schemas=write")
            analytics = self.user("analytics", "topic:_tailwater_jobs=create,read,write,describe-configs", "user:*=create-tokens")
        flags = ["--services", "registry,analytics", "--registry", authority(self.registry), "--analytics", authority(self.api)]
        flags += ["--analytics-postgres", authority(local_url())]
        flags += ["--services-tls-cert", secure / "server.pem", "--services-tls-key", secure / "server-key.pem", "--services-ca", self.ca]
        flags += ["--registry-client-config", self.properties(registry), "--analytics-client-config", self.properties(analytics)]
        self.launch("broker", [BINARY, *serve, *flags])
        self.wait_until_ready()
