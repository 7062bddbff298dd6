"""A killed standalone broker, with and without encryption, and one with generated credentials."""

import pytest

from system.released.brokers import Broker, produce, records
from system.released.clock import START_MS
from system.released.kafka_state import TOPIC, KafkaState, cluster_state, configs
from system.released.release import ROOT

KEY = ROOT / "keys/master.key"


def new_broker(release, is_encrypted):
    broker = release.deploy(Broker, 1, 2).enable_acls()
    broker.node.flags += ["--encryption-key", f"file:{KEY}"] * is_encrypted
    return broker


def states(release, broker):
    """Returns the state that a shutdown has flushed to segments and checkpoints, and the state that came after it."""
    return [KafkaState(release, broker, name) for name in ("flushed", "logged")]


def read_logs(broker):
    # The build under test may compact further, so only the last record of each key is certain.
    latest = {record[3]: record for record in records(broker, "compacted")}
    return {
        "segments": records(broker, "segments"),
        "compacted": sorted(latest.values()),
        "configs": configs(broker, TOPIC, "compacted"),
    }


def write_logs(broker, is_encrypted):
    """Writes logs with several segments. Encrypted bytes do not compress, so those segments are small and roll by time."""
    size, rolling = (100, {"segment.ms": "1000"}) if is_encrypted else (300_000, {"segment.bytes": str(1 << 20)})
    broker.topic(configs=rolling, name="segments")
    broker.topic(configs=rolling | {"cleanup.policy": "compact", "min.cleanable.dirty.ratio": "0.01"}, name="compacted")
    for number in range(9):
        options = {"timestamp": START_MS + 400 * number}
        broker.produce("segments", [str(number) * size], **options)
        broker.produce("compacted", [(f"key {number % 2}", str(number) * size), (f"once {number}", "kept")], **options)
    produce(broker, "compacted", [("once 0", None)])
    broker.wait("the log is compacted", lambda: records(broker, "compacted")[0][1] > 0)


def write(release, is_encrypted):
    broker = new_broker(release, is_encrypted)
    if is_encrypted:
        KEY.parent.mkdir()
        broker.cli.run("keys", "generate", KEY)
    flushed, logged = states(release, broker.start())
    broker.cli.run("configs", "set", "log.retention.ms=8640000000")
    write_logs(broker, is_encrypted)
    flushed.write()

    broker.node.stop()
    broker.start()
    logged.write()
    produce(broker, "segments", ["the last record"])
    check(release, broker)
    broker.node.kill()

    files = (path for path in broker.node.data.rglob("*") if path.is_file())
    holders = {path.relative_to(broker.node.data).parts[0] for path in files if b"logged value" in path.read_bytes()}
    assert holders == (set() if is_encrypted else {"wal"})


def check(release, broker):
    release.same("cluster", cluster_state(broker))
    release.same("logs: stored", read_logs(broker))
    for state in states(release, broker):
        state.check()


@pytest.mark.parametrize("name", ["standalone", "encrypted"])
def test_killed_broker(release, name):
    is_encrypted = name == "encrypted"
    release.open(name, lambda release: write(release, is_encrypted))
    broker = new_broker(release, is_encrypted).start()
    check(release, broker)

    produce(broker, "segments", ["continued"])
    produce(broker, "compacted", [("key 0", "continued")])
    for state in states(release, broker):
        state.continue_writing()

    # The directory now has files of both builds.
    broker.restart()
    release.same("cluster", cluster_state(broker))
    release.same("logs: continued", read_logs(broker))
    for state in states(release, broker):
        state.check_continued()


def read_credentials(broker):
    return {name: (broker.secure / name).read_text() for name in ("ca.pem", "admin.password", "admin.token")}


def write_secure(release):
    broker = release.deploy(Broker).start_secure()
    broker.cli.run("produce", "orders", "stored", *broker.admin_flags)


def test_secure_directory(release):
    release.open("secure", write_secure)
    broker = release.deploy(Broker)
    broker.secure = broker.node.data / "secure"
    stored = read_credentials(broker)

    # The directory stays secure without the flag.
    broker.start()
    broker.cli.run("produce", "orders", "continued", *broker.admin_flags)
    assert broker.command("consume", "orders", "-o", "start:end").split() == ["stored", "continued"]
    assert read_credentials(broker) == stored

    def doctor():
        return broker.cli.start("doctor", "--data-dir", broker.node.data).communicate(timeout=60)[0].decode()

    # Replace the CA as `doctor` says. Only the certificates change.
    assert "can sign for any site" in doctor() and "tailwater keys new-ca" in doctor()
    broker.cli.run("keys", "new-ca", broker.secure)
    broker.restart()
    broker.ca.write_text(broker.ca.read_text().removesuffix(stored["ca.pem"]))
    assert broker.command("consume", "orders", "-o", "start:end").split() == ["stored", "continued"]
    assert "can sign for any site" not in doctor()
    assert read_credentials(broker)["admin.token"] == stored["admin.token"]
