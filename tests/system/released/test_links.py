"""Pairs of brokers: a link with its source, and an edge site with its upstream cluster."""

from system.edge.sites import numbers, site_file
from system.harness.services import ServicesProcess
from system.links.commands import links, mirror
from system.released.brokers import Broker, produce, records, values
from system.released.kafka_state import TOPIC, commit_offset, committed_offsets, configs
from system.released.release import ROOT

CREDENTIALS = ROOT / "credentials/oslo.properties"


def read_mirrors(west):
    return {
        "link": links(west, "describe"),
        "states": sorted([row["topic"], row["state"]] for row in links(west, "status")),
        "records": [records(west, topic) for topic in ("orders", "orders-promoted")],
        "configs": configs(west, TOPIC, "orders"),
        "offsets": committed_offsets(west, "billing"),
    }


def write_link(release):
    east, west = (release.deploy(Broker, host).start() for host in (1, 2))
    for topic in ("orders", "orders-promoted"):
        east.topic(configs={"retention.bytes": "1000000000"}, name=topic)
        produce(east, topic, ["first", "second"])
    commit_offset(east, "billing", "orders", 1)
    mirror(west, east, "--rate", "10MiB")
    west.wait("the offset is mirrored", lambda: committed_offsets(west, "billing"))
    links(west, "switchover", "--topics", "orders-promoted", "--one-way", "--quiet", "100ms")
    release.eventually("stored", lambda: read_mirrors(west))

    # The link has yet to copy this record.
    west.node.kill()
    produce(east, "orders", ["third"])


def test_link(release):
    release.open("link", write_link)
    west = release.deploy(Broker, 2).start()
    assert values(west, "orders") == [b"first", b"second"]
    release.same("offsets without the source", committed_offsets(west, "billing"))
    west.cli.run("produce", "orders", "rejected", status=1, says="POLICY_VIOLATION")

    east = release.deploy(Broker, 1).start()
    produce(east, "orders", ["fourth"])
    produce(west, "orders-promoted", ["local"])
    commit_offset(east, "billing", "orders", 4)
    west.wait("the offset is mirrored", lambda: committed_offsets(west, "billing")[0][2] == 4)
    release.eventually("continued", lambda: read_mirrors(west))
    assert records(west, "orders") == records(east, "orders")

    links(west, "failover")
    produce(west, "orders", ["promoted"])
    assert values(west, "orders") == [b"first", b"second", b"third", b"fourth", b"promoted"]


def start_edge(site):
    return ServicesProcess(site, ["edge"], "--edge-upstream", CREDENTIALS, "--edge-dir", ROOT / "edge").start()


def read_fleet(hub, count):
    """Waits until the site has forwarded `count` records."""
    hub.wait("the records are forwarded", lambda: len(values(hub, "sites.oslo.a")) >= count)
    (row,) = hub.cli.rows("fleet", "list")
    return {
        "site": {key: value for key, value in row.items() if key not in ("seen", "seen_ms", "version")},
        "file": hub.cli.text("fleet", "export", "oslo"),
        "records": [record[2:] for record in records(hub, "sites.oslo.a")],
    }


def write_edge(release):
    hub, site = release.deploy(Broker, 1).enable_acls().start(), release.deploy(Broker, 2).start()
    CREDENTIALS.parent.mkdir()
    flags = ["--credentials", CREDENTIALS, "--upstream", hub.sasl_bootstrap, "--labels", "kind=shop"]
    hub.command("fleet", "enroll", "oslo", *flags, "-f", "-", stdin=site_file())
    edge = start_edge(site)
    site.wait("the site has applied its file", lambda: site.node.partitions("a"))
    produce(site, "a", numbers(3))
    hub.command("fleet", "configure", "oslo", "-f", "-", stdin=site_file({"compression": "lz4"}))
    release.eventually("stored", lambda: read_fleet(hub, 3))

    # These records wait at the site.
    edge.kill()
    produce(site, "a", numbers(3, 5))


def test_edge_site(release):
    release.open("edge", write_edge)
    hub, site = release.deploy(Broker, 1).enable_acls().start(), release.deploy(Broker, 2).start()
    assert values(hub, "sites.oslo.a") == [b"0", b"1", b"2"]

    start_edge(site)
    produce(site, "a", numbers(5, 7))
    found = release.eventually("continued", lambda: read_fleet(hub, 7))
    assert [record[2] for record in found["records"]] == numbers(7)
    assert (found["site"]["state"], found["site"]["resets"]) == ("online", 0)
