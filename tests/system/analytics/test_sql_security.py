"""Authentication, ACLs, TLS and per-user limits of SQL, over HTTP and the PostgreSQL protocol."""

import socket
import struct
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest

from system.analytics.queries import ENDLESS
from system.harness.waiting import wait_until
from system.services.schemas import caller, record

pytestmark = pytest.mark.brokers("standalone", "kafka")


@pytest.fixture(scope="module")
def broker(unstarted_broker):
    return unstarted_broker.enable_acls().start()


@pytest.fixture(scope="module", autouse=True)
def alice(broker):
    return broker.user("alice", "topic:orders=read", "topic:payroll=describe")


@pytest.fixture(scope="module", autouse=True)
def topics(broker):
    for name in ("orders", "payroll", "hidden"):
        broker.produce(broker.topic(name=name), [("key", {f"{name}_id": 1})])


def connect(service, cleanup, user, **options):
    name, password = user.split(":")
    return cleanup.enter_context(
        psycopg.connect(
            host="127.0.0.1", port=service.postgres_port, user=name, password=password, autocommit=True, **options
        )
    )


def test_caller_sees_only_readable_topics(service, queries, alice):
    queries.query("SELECT 1").rejected(40101)
    assert queries.column("SELECT payroll_id FROM payroll", user=service.root) == [1]
    assert queries.rows("SELECT orders_id, current_user FROM latest('orders')", user=alice) == [[1, "alice"]]
    for sql in (
        "SELECT count(*) FROM payroll",
        "DESCRIBE payroll",
        "SELECT * FROM latest('payroll')",
        "SELECT 1 FROM orders, hidden",
        "SELECT * FROM missing",
    ):
        queries.query(sql, alice).rejected(40301)
    service.request("GET", "/v1/tables/payroll", user=alice).rejected(40301)
    assert service.request("GET", "/v1/tables", user=alice).ok() == ["orders"]
    assert queries.column("SELECT DISTINCT table_name FROM information_schema.columns", user=alice) == ["orders"]


def test_postgres_session_has_the_permissions_of_its_user(service, alice, cleanup):
    connection = connect(service, cleanup, alice)
    assert connection.execute("SELECT relname FROM pg_class").fetchall() == [("orders",)]
    assert connection.execute("SELECT orders_id FROM orders").fetchall() == [(1,)]
    with pytest.raises(psycopg.errors.InsufficientPrivilege):
        connection.execute("SELECT * FROM payroll")


def test_limits_password_guesses(service, cleanup):
    began = time.monotonic()
    with ThreadPoolExecutor(25) as clients:
        guesses = [clients.submit(connect, service, cleanup, f"mallory:guess{attempt}") for attempt in range(25)]
    assert all("rejected the credentials" in str(it.exception()) for it in guesses)
    assert time.monotonic() - began > 4, (
        "no machine is fast enough for more than four guesses a second after the first few"
    )


@pytest.mark.parametrize("proxies", ["127.0.0.0/8", "10.0.0.1"])
def test_only_a_trusted_proxy_can_name_its_clients(broker, start_service, proxies):
    audit = broker.work / f"audit-{proxies[:2]}.jsonl"
    service = start_service("--services-trusted-proxies", proxies, "--services-audit-log", audit)
    name, password = broker.user(f"behind-{proxies[:2]}").split(":")

    def status(client, password):
        return service.request(
            "GET", "/v1/tables", user=f"{name}:{password}", headers={"X-Forwarded-For": f"192.0.2.2, {client}"}
        ).status

    def postgres_reply(client):
        def framed(body):
            return struct.pack(">i", len(body) + 4) + body.encode()

        with socket.create_connection(("127.0.0.1", service.postgres_port)) as connection:
            header = f"PROXY TCP4 {client} 127.0.0.1 1 2\r\n".encode()
            connection.sendall(
                header + framed(f"\0\3\0\0user\0{name}\0\0") + b"p" + framed(f"{password}\0") + b"X" + framed("")
            )
            return connection.makefile("rb").read()

    assert status("192.0.2.1", "guess") == 401
    wait_until("the failure is audited", lambda: name in audit.read_text())
    assert ("192.0.2.1" in audit.read_text()) == (proxies != "10.0.0.1")
    if proxies != "10.0.0.1":
        assert b"server_version" in postgres_reply("192.0.2.3")
        wait_until("the sign-in is audited", lambda: "192.0.2.3" in audit.read_text())


@pytest.mark.parametrize("connections", [10, pytest.param(250, marks=pytest.mark.slow)])
def test_guesses_through_an_undeclared_proxy_lock_nobody_out(broker, service, connections):
    name, password = broker.user(f"behind-undeclared-{connections}").split(":")

    def status(password):
        return service.request("GET", "/v1/tables", user=f"{name}:{password}").status

    with ThreadPoolExecutor(connections) as clients:
        assert list(clients.map(status, [*range(connections + 20), password])) == [401] * (connections + 20) + [200]


def test_requires_tls_if_configured(broker, alice, start_service, cleanup):
    certificate, key = broker.work / "server.pem", broker.work / "server-key.pem"
    command = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 1 -subj /CN=test -addext subjectAltName=IP:127.0.0.1"
    subprocess.run([*command.split(), "-out", certificate, "-keyout", key], check=True, capture_output=True)
    other = start_service(
        "--services-tls-cert", certificate, "--services-tls-key", key, "--services-ca", certificate, ca=certificate
    )
    connection = connect(other, cleanup, alice, sslmode="verify-full", sslrootcert=str(certificate))
    assert connection.execute("SELECT current_user").fetchall() == [("alice",)]
    with pytest.raises(psycopg.OperationalError, match="requires TLS"):
        connect(other, cleanup, alice, sslmode="disable")


@pytest.mark.slow
def test_limits_running_queries_per_user_and_in_total(broker, service, queries, alice):
    def fill(user):
        responses = [queries.open(ENDLESS, user, events=True) for _ in range(8)]
        assert {response.status for response in responses} == {200}
        return responses

    bob = broker.user("bob")
    fill(alice)
    queries.query("SELECT 1", alice).rejected(50301)
    responses = fill(service.root)
    assert queries.open(ENDLESS, bob, events=True).status == 200
    queries.query("SELECT 1", bob).rejected(50301)
    responses[0].close()
    responses[1].close()
    assert queries.column("SELECT 1", user=bob) == [1]


def test_one_user_cannot_take_all_connections(service, queries, alice, cleanup):
    queries.wait_for_metric("postgres_connections", 0)
    with pytest.raises(psycopg.OperationalError, match="connections for one user"):
        for _ in range(121):
            connect(service, cleanup, alice)
    assert connect(service, cleanup, service.root).execute("SELECT 1").fetchall() == [(1,)]


def test_record_with_an_unreadable_schema_can_be_skipped(broker, service, queries):
    topic = broker.topic()
    reader = broker.user("skipper", f"topic:{topic}=read")
    hidden_id = caller(service.registry, user=service.root)(
        "POST", "/subjects/hidden-value/versions", record("n")
    ).ok()["id"]
    broker.produce(topic, [{"n": 1}, hidden_id.to_bytes(5, "big") + b"\x02", {"n": 1}])
    queries.query(f"SELECT sum(n) FROM {topic}", reader).rejected(42211, "offset 1")
    result = queries.query(f"SELECT sum(n) FROM {topic}", reader, skip_invalid=True).ok()
    assert (result["rows"], result["statistics"]["records_skipped"]) == ([[2]], 1)
