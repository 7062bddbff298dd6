"""A data directory keeps its protection when it is started without the flags that set it up."""

import shutil

import pytest

from system.harness.cluster import AUTHORIZER, StableCluster, Standalone
from system.harness.deployment import AUTHORIZER_CLASS
from system.harness.waiting import wait_until


@pytest.fixture
def broker(deploy):
    with deploy("forgotten", Standalone) as broker:
        yield broker


def check_secure(deployment):
    assert deployment.command("consume", "orders", "-o", "start:end") == "private\n"
    for node in deployment.running():
        deployment.cli.run("topics", "list", "-b", node.address, status=1, says="not a plaintext Kafka listener")


@pytest.mark.parametrize("source", ["flag", "file", "variable"])
def test_secure_directory_stays_secure(broker, source):
    node, file = broker.node, broker.work / "tailwater.toml"
    broker.secure = node.data / "secure"
    file.write_text("secure = true\n")
    if source == "variable":
        node.environment["TAILWATER_SECURE"] = "true"
    node.start_and_wait(*{"flag": ["--secure"], "file": ["--config", file], "variable": []}[source])
    broker.command("produce", "orders", "private")
    node.kill()

    node.environment.pop("TAILWATER_SECURE", None)
    node.start_and_wait()
    check_secure(broker)


def test_secure_is_turned_off_only_explicitly(broker):
    node, elsewhere = broker.node, broker.work / "elsewhere"
    broker.secure = elsewhere
    node.start_and_wait("--secure", "--secure-dir", elsewhere)
    broker.command("produce", "orders", "private")
    broker.user("alice", "topic:orders=read")
    broker.restart()
    check_secure(broker)
    assert not (node.data / "secure").exists()

    # A listener that conflicts with --secure does not turn it off either.
    node.kill()
    node.listeners = f"PLAINTEXT://{node.address}"
    node.start()
    node.expect_error("without TLS and authentication and authorization: .* --secure=false")

    broker.secure = None
    for flags in (["--secure=false"], []):
        node.start_and_wait(*flags)
        assert broker.command("consume", "orders", "-o", "start:end") == "private\n"
        node.kill()


def test_secure_cluster_stays_secure(deploy):
    with deploy("cluster", StableCluster) as cluster:
        nodes = cluster.configure({"broker.session.timeout.ms": 6000}).start_secure().running()
        cluster.create_topic("orders", 1)
        cluster.command("produce", "orders", "private")
        for node in nodes:
            node.stop()
            node.flags.remove("--secure")

        # Release 0.1.0 left no record, and a new disk has only a copy of the generated files.
        (nodes[1].data / "protection").unlink(missing_ok=True)
        shutil.rmtree(nodes[2].data)
        shutil.copytree(cluster.secure, nodes[2].data / "secure")
        for node in nodes:
            node.start()
        cluster.wait_until_replicated()
        check_secure(cluster)


@pytest.mark.parametrize("lost", ["authentication", "authorization"])
def test_own_security_settings_cannot_be_forgotten(broker, lost):
    broker.enable_acls().start().node.stop()
    if lost == "authentication":
        broker.node.listeners = broker.node.address
    else:
        del broker.settings["authorizer.class.name"]
    broker.node.start()
    broker.node.expect_error(f"would now start without {lost}: ")


@pytest.mark.parametrize(("grants", "says"), [([], "has users"), (["topic:orders=read"], "has ACLs")])
def test_directory_without_a_record_is_protected_by_its_users_and_acls(broker, grants, says):
    broker.configure(AUTHORIZER).start().user("alice", *grants)
    broker.node.stop()
    (broker.node.data / "protection").unlink(missing_ok=True)
    broker.settings.clear()
    for _ in range(2):
        broker.node.start()
        broker.node.expect_error(says)
    broker.node.start_and_wait("--secure=false")


def test_users_may_be_created_before_authentication_is_turned_on(broker):
    broker.start("--audit-log", broker.work / "audit").user("alice")
    broker.node.flags.clear()
    broker.restart()
    broker.node.wait_for_log("audit-log.*was set at the previous startup")


def test_new_node_without_an_authorizer_serves_no_clients(deploy):
    with deploy("cluster", StableCluster) as cluster:
        cluster.configure(AUTHORIZER).start("--cluster-secret-file", cluster.secret_file())
        cluster.user("alice", "topic:orders=read")
        node = cluster.nodes[3]
        node.stop()
        shutil.rmtree(node.data)
        del cluster.settings["authorizer.class.name"]
        for _ in range(2):
            node.start()
            node.expect_error("has ACLs, but this broker has no authorizer")
        node.start("--set", f"authorizer.class.name={AUTHORIZER_CLASS}")
        cluster.wait_until_replicated()


def test_cluster_without_a_record_is_protected_by_its_users(deploy):
    with deploy("cluster", StableCluster) as cluster:
        cluster.start()
        node = cluster.nodes[3]
        record = node.data / "protection"

        # A node that has found no users writes its record, so later users do not stop it.
        node.stop()
        record.unlink()
        node.start()
        wait_until("the record", record.exists)
        cluster.wait_until_replicated()
        cluster.user("alice")
        node.stop()
        node.start()
        cluster.wait_until_replicated()

        node.stop()
        record.unlink()
        for _ in range(2):
            node.start()
            node.expect_error("has users, but no listener")
        node.start("--secure=false")
        cluster.wait_until_replicated()
