"""`--secure` beyond the Kafka listener: the admin API's users, the services, and one profile for every command."""

import base64
import http.client
import json
import os
import pty
import shutil

import pytest

from system.harness.cli import Cli
from system.harness.cluster import Standalone
from system.harness.node import Login
from system.harness.web import DISCONNECTED, request

PATHS = ["/metrics", "/v1/latency", "/v1/connections", "/v1/diagnostics", "/"]
SCHEMA = '{"type": "record", "name": "Order", "fields": [{"name": "id", "type": "long"}]}'


@pytest.fixture(scope="module")
def broker(deploy):
    with deploy("admin-api", Standalone) as broker:
        broker.enable_secure_mode().start("--audit-log", broker.work / "audit.jsonl")
        # `latency` fails until there is a request to report on.
        broker.command("produce", "events", "first")
        yield broker


def get(broker, path, **options):
    return request("GET", f"https://{broker.node.admin}{path}", ca=broker.ca, **options)


def administrator(broker):
    return f"admin:{(broker.secure / 'admin.password').read_text().strip()}"


def token(broker):
    return {"Authorization": f"Bearer {(broker.secure / 'admin.token').read_text().strip()}"}


def without_bootstrap(home):
    """Returns a command line that knows no cluster."""
    cli = Cli("Tailwater", "", str(home))
    del cli.environment["TAILWATER_BOOTSTRAP"]
    return cli


def test_only_health_checks_are_open_even_on_loopback(broker):
    for path in PATHS:
        assert get(broker, path).status == 401
        assert get(broker, path, user=administrator(broker)).status == 200
        assert get(broker, path, headers=token(broker)).status == 200
    assert get(broker, "/healthz").status == 200
    assert "ready" in broker.cli.text("check", "ready", "--admin", broker.node.admin, *broker.admin_flags)
    assert "--admin" in broker.cli.text("check", "ready", "-b", broker.bootstrap, status=3)
    with pytest.raises(DISCONNECTED):
        request("GET", f"http://{broker.node.admin}/metrics", user=administrator(broker))


def test_invalid_credentials_get_one_response(broker):
    responses = [get(broker, "/metrics", user=user) for user in ("admin:wrong", "nobody:wrong", "admin:", "ANONYMOUS:")]
    responses.append(get(broker, "/metrics", headers={"Authorization": "Bearer wrong"}))
    assert {(each.status, each.body) for each in responses} == {(401, b"authentication failed: invalid credentials\n")}


def test_acls_and_their_removal_apply_to_the_next_request(broker):
    def statuses():
        return [get(broker, path, user=oncall).status for path in ("/metrics", "/v1/diagnostics")]

    def run(*words):
        broker.cli.run(*words, *broker.admin_flags)

    oncall = broker.user("oncall", "topic:*=all")
    as_oncall = ["-b", broker.bootstrap, "-F", broker.properties(oncall)]
    assert statuses() == [403, 403]
    broker.cli.run("latency", "--admin", broker.node.admin, *as_oncall, status=1, says="needs DESCRIBE on the cluster")

    run("acls", "allow", "oncall", "describe", "cluster")
    assert statuses() == [200, 403]
    run("acls", "allow", "oncall", "describe-configs", "cluster")
    assert statuses() == [200, 200]
    broker.cli.run("latency", *as_oncall)

    run("acls", "deny", "oncall", "describe", "cluster", "--host", "127.0.0.1")
    assert statuses() == [403, 403]
    run("users", "remove", "oncall", "-y")
    assert statuses() == [401, 401]

    def audited():
        entries = map(json.loads, (broker.work / "audit.jsonl").read_text().splitlines())
        return {
            entry["message"]
            for entry in entries
            if "oncall" in json.dumps(entry)
            and (entry.get("auth_protocol") == "HTTP Basic" or entry.get("api", {}).get("operation") == "GET")
        }

    broker.wait("the attempts are audited", lambda: {"authentication", "denial", "failed authentication"} <= audited())


def test_delegation_token_acts_as_its_owner(broker):
    login = Login(*broker.user("viewer", "cluster=describe").split(":"), hash="sha256")
    created = broker.node.call(38, 1, {"max_lifetime_ms": -1}, login)
    user = f"{created['token_id']}:{base64.b64encode(created['hmac']).decode()}"
    assert [get(broker, path, user=user).status for path in ("/metrics", "/v1/diagnostics")] == [200, 403]

    broker.node.call(40, 1, {"hmac": created["hmac"], "expiry_time_period_ms": -1}, login)
    assert get(broker, "/metrics", user=user).status == 401


def test_guesses_of_one_address_take_turns_and_delay_nobody_else(deploy):
    def send_guess():
        connection = http.client.HTTPConnection(broker.node.admin, timeout=60, source_address=("127.0.0.2", 0))
        connection.request(
            "GET", "/metrics", headers={"Authorization": f"Basic {base64.b64encode(b'admin:x').decode()}"}
        )
        return connection

    def failures():
        metrics = request("GET", f"http://{broker.node.admin}/metrics", user=administrator(broker)).body.decode()
        lines = [
            line
            for line in metrics.splitlines()
            if line.startswith("tailwater_authentications_total") and "failure" in line
        ]
        return sum(float(line.split()[-1]) for line in lines)

    with deploy("guesses", Standalone) as broker:
        # The first failure keeps the guesser's turn for the rest of the test.
        broker.configure({"connection.failed.authentication.delay.ms": 3_600_000})
        broker.enable_secure_mode().start("--admin-tls=false")
        waiting = [send_guess()]
        broker.wait("the first guess has failed", failures)

        # More guesses than the API has connections, of which some hang up at once.
        for _ in range(50):
            waiting.append(send_guess())
            send_guess().close()
        assert waiting[-1].getresponse().status == 504
        assert failures() == 1
        for connection in waiting:
            connection.close()


def test_commands_work_from_the_environment_alone(broker, work):
    """A pod has variables, but no home directory and no flags."""
    cli = without_bootstrap(work)
    cli.environment = {"TAILWATER_COMMAND_CONFIG": str(broker.secure / "client.properties")}
    cli.run("latency")
    cli.run("top", "--once")
    bundle = json.loads(cli.run("bundle", "-o", "-", "--format", "json", says="standard output"))
    assert bundle["nodes"]["broker 1"]["diagnostics"]["log"] and "missing" not in bundle
    for secret in ("admin.password", "admin.token"):
        assert (broker.secure / secret).read_text().strip() not in json.dumps(bundle)
    cli.run("bundle", "-o", "/proc/bundle.json", status=1, says="-o -")

    # The file's credentials are not for a cluster that a flag selects.
    assert cli.start("info", "-b", broker.bootstrap, "-X", "default.api.timeout.ms=1000").wait() != 0

    terminal, child_side = pty.openpty()
    process = cli.start("bundle", "-o", "-", stdout=child_side)
    assert b"is a terminal" in process.communicate()[1] and process.returncode == 2
    os.close(child_side)
    os.close(terminal)


def test_bundle_reports_rejected_credentials_once(broker, work):
    port = broker.bootstrap.rpartition(":")[2]
    flags = ["-F", broker.secure / "client.properties", "-b", f"127.0.0.1:{port},localhost:{port}"]
    process = without_bootstrap(work).start("bundle", "-o", "-", *flags, "-X", "sasl.password=wrong")
    bundle, messages = process.communicate()
    assert process.returncode == 1 and messages.count(b"SASL_AUTHENTICATION_FAILED") == 1, messages
    assert len(json.loads(bundle)["missing"]) == 5


def test_profile_keeps_imported_secrets_private_and_removes_them(broker, work):
    cli, secrets = without_bootstrap(work), work / "tailwater/imported-secrets"
    password = administrator(broker).split(":")[1]
    for name in ("client.properties", "kcat.conf"):
        cli.run("profile", "add", "own", "-F", broker.secure / name)
        cli.run("latency")
        [secret] = secrets.iterdir()
        assert password in secret.read_text() and secret.stat().st_mode & 0o077 == 0
        assert password not in (work / "tailwater/profiles.json").read_text()

    # A failed import leaves the profile as it was.
    (work / "no-servers").write_text("sasl.password=other\n")
    cli.run("profile", "add", "own", "-F", work / "no-servers", status=2, says="no bootstrap.servers")
    assert list(secrets.iterdir()) == [secret]

    cli.run("profile", "remove", "own")
    assert not list(secrets.iterdir())


@pytest.mark.slow
def test_three_hosts_need_no_other_security_flag(namespace_cluster):
    """Follows "A secured cluster" in docs/security.md."""
    cluster = namespace_cluster
    listeners = ["--admin=0.0.0.0:9644", "--console=0.0.0.0:8080", "--registry=0.0.0.0:8081"]
    first, _, third = cluster.start_secure("--services=console,registry", *listeners).nodes.values()

    def listing_all_nodes():
        text = (cluster.secure / "client.properties").read_text()
        return "bootstrap.servers=h1:9092,h2:9092,h3:9092\n" in text and text

    properties = cluster.wait("client.properties lists all nodes", listing_all_nodes)

    # Import the files as on another machine, where the CA's path does not exist.
    laptop = cluster.work / "laptop"
    laptop.mkdir()
    shutil.copy(cluster.ca, laptop)
    (laptop / "client.properties").write_text(properties.replace(str(cluster.secure), "/absent"))
    cli = without_bootstrap(laptop)
    cli.run("profile", "add", "production", "-F", laptop / "client.properties", says="using .*laptop/ca.pem")
    (laptop / "client.properties").unlink()

    assert len(json.loads(cli.run("bundle", "-o", "-"))["nodes"]) == 3
    cli.run("latency", "Metadata", says="(?s)^(?!.*partial data)")
    cli.run("top", "--once", "--admin", "h2:9644")
    cluster.wait("the registry is ready", lambda: request("GET", "https://h1:8081/ready", ca=cluster.ca).status == 200)
    (laptop / "order.avsc").write_text(SCHEMA)
    cli.run("schemas", "register", "orders-value", laptop / "order.avsc")
    cli.run("produce", "orders", '{"id": 7}', "--schema")
    assert json.loads(cli.run("consume", "orders", "-n", 1)) == {"id": 7}

    assert request("GET", "https://h3:8081/subjects", ca=cluster.ca).status == 401
    assert request("GET", "https://h3:8080/topics", ca=cluster.ca).status == 303
    assert request("GET", "https://h3:9644/metrics", ca=cluster.ca, headers=token(cluster)).status == 200

    # A node without TLS on its admin API takes the token, but is sent no password and accepts none.
    third.stop()
    third.start("--admin-tls=false")
    cluster.wait_until_replicated()
    cli.run("top", "--once", "--admin", "h3:9644", status=1, says="requires a token")
    refused = request("GET", "http://h3:9644/metrics", user=administrator(cluster))
    assert refused.status == 401 and b"only over TLS" in refused.body
    cli.environment["TAILWATER_ADMIN_API_TOKEN"] = f"file:{cluster.secure}/admin.token"
    cli.run("top", "--once", "--admin", "h3:9644")

    # The profile still works when the node that it came from is down.
    first.kill()
    cluster.wait("the other nodes respond", lambda: cli.start("top", "--once").wait() == 0)
