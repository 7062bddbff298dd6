"""The quotas of sites, and later changes to the upstream cluster that would lift them or the sites' isolation."""

import contextlib
import os
import time

import pytest
from confluent_kafka.admin import ConfigResource

from system.edge.sites import site_file
from system.edge.test_fleet import settings_of
from system.harness import protocol
from system.harness.cluster import Standalone
from system.harness.node import APIS, Login
from system.harness.web import request

slow = pytest.mark.slow
DAY_MS = 86_400_000


def config(hub, topic, key="max.partition.bytes"):
    (configs,) = hub.admin.describe_configs([ConfigResource("topic", topic)]).values()
    return int(configs.result()[key].value)


def call_as(site, key, version, body):
    settings = settings_of(site.credentials.read_text())
    with contextlib.closing(protocol.Connection(site.hub.sasl_bootstrap, APIS)) as connection:
        Login(settings["sasl.username"], settings["sasl.password"]).authenticate(connection)
        return connection.call(key, version, body)


def test_site_cannot_create_delegation_tokens(hub, new_site):
    request_not_allowed = 64
    assert call_as(new_site(hub), 38, 2, {"renewers": [], "max_lifetime_ms": -1})["error_code"] == request_not_allowed


def test_one_download_does_not_use_up_the_rate(hub, new_site):
    producer, topic = hub.producer({"batch.num.messages": 1, "enable.idempotence": False}), hub.topic()
    for _ in range(60):
        producer.produce(topic, bytes(50_000))
    assert producer.flush(120) == 0
    site = new_site(hub, site_file({"quota": {"rate": "100KB"}}), ["--read", topic])
    wanted = {"topic": topic, "partitions": [{"partition": 0, "fetch_offset": 0, "partition_max_bytes": 8 << 20}]}
    response = call_as(site, 1, 4, {"replica_id": -1, "max_bytes": 8 << 20, "topics": [wanted]})
    assert response["throttle_time_ms"] == 0
    assert response["responses"][0]["partitions"][0]["records"]


def test_default_storage_is_divided_among_all_topics_that_a_site_can_write(hub, new_site):
    site = new_site(hub)
    assert config(hub, site.upstream()) == 10**10
    assert [config(hub, f"_tailwater_fleet.{site.name}.{it}") for it in ("status", "positions")] == [128 << 20] * 2
    site.assign(site_file({"forward": {"b": {}}}, topics={"b": {"partitions": 3}}))
    assert [config(hub, site.upstream(it)) for it in "ab"] == [10**10 // 4] * 2


def test_retention_and_record_size_are_raised_upstream_and_never_lowered(hub, new_site):
    site = new_site(hub)
    for sections, expected in [
        (
            {"topics": {"a": {"configs": {"retention.ms": 30 * DAY_MS, "max.message.bytes": 2_000_000}}}},
            [37 * DAY_MS, 4_000_000],
        ),
        ({"brokers": {"default": {"log.retention.ms": -1, "message.max.bytes": 3_000_000}}}, [-1, 6_000_000]),
        ({}, [-1, 6_000_000]),
    ]:
        site.assign(site_file(**sections))
        assert [config(hub, site.upstream(), it) for it in ("retention.ms", "max.message.bytes")] == expected


@slow
def test_full_topic_waits_and_loses_nothing(hub, new_site):
    forward = {"a": {}, "b": {}}
    site = new_site(hub, site_file({"forward": forward, "quota": {"storage": "100KB"}})).start().expect()
    site.produce("a", [large := os.urandom(60_000).hex()])
    site.forwarded(large)
    site.produce("a", ["next"])
    site.expect("failing", says="max.partition.bytes=50000", lag=1)
    site.produce("b", ["other"])
    site.forwarded("other", "b")
    site.assign(site_file({"forward": forward}))
    assert site.forwarded("next") == [large, "next"]
    site.expect(lost=0)


@slow
def test_new_connections_do_not_evade_the_rate(hub, new_site):
    site, started = new_site(hub, site_file({"quota": {"rate": "100KB"}})), time.monotonic()
    for size in (700_000, 700_000, 1):
        hub.cli.run("produce", site.upstream(), "--compression", "none", "-F", site.credentials, stdin=b"x" * size)
    # A lower bound, which a slow machine cannot break. The quota window allows a burst of 11 s.
    assert time.monotonic() - started >= 14 - 11


@slow
def test_reports_a_lifted_limit(hub, new_site):
    site = new_site(hub)
    for says, change in [
        ("producer_byte_rate", ["quotas", "set", "--user", site.status()["user"], "produce=1GB"]),
        ("max.partition.bytes", ["configs", "set", "--topic", site.upstream(), "max.partition.bytes=-1"]),
        ("max.partition.bytes", ["topics", "create", site.upstream("more")]),
    ]:
        hub.command(*change)
        site.expect("failing", says=says)
        assert says in request("GET", f"{hub.urls['http']}/v1/sites/{site.name}", user=hub.root).ok()["error"]
        site.assign(site_file())
        site.expect("enrolled")


@slow
def test_later_acls_and_settings_give_a_site_nothing_and_are_reported(deploy, new_site):
    with deploy("hub", Standalone) as hub:
        own, other = new_site(hub.enable_acls().start()), new_site(hub)
        hub.produce(other.upstream(), ["secret"])
        for user in (own.status()["user"], "*"):
            for resource in ("topic:*", "cluster"):
                hub.command("acls", "allow", user, "all", resource)
        for words in [
            ("produce", other.upstream()),
            ("consume", other.upstream(), "-o", "start:end"),
            ("produce", f"_tailwater_fleet.{own.name}.config"),
            ("topics", "create", "unlimited"),
            ("configs", "set", "--topic", own.upstream(), "max.partition.bytes=-1"),
            ("acls", "allow", "thief", "all", "cluster"),
        ]:
            hub.cli.run(
                *words,
                "-F",
                own.credentials,
                "-b",
                hub.sasl_bootstrap,
                status=1,
                says="AUTHORIZATION_FAILED",
                stdin=b"forged\n",
            )
        own.expect("failing", says="allows User:*")
        hub.configure({"authorizer.class.name": "", "secure": "false"}).restart()
        own.expect("failing", says="needs an authorizer")
        own.start().expect("failing", says="does not enforce its ACLs")
        assert own.metric("errors") > 0
