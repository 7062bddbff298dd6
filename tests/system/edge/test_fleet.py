"""The administration of sites, and their isolation."""

import html
import json
import os
import re
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest
from confluent_kafka import KafkaException, Producer
from confluent_kafka.admin import ConfigResource

from system import ROOT
from system.edge.sites import site_file
from system.harness import network
from system.harness.browser import Browser
from system.harness.cli import BINARY
from system.harness.cluster import AUTHORIZER, Standalone
from system.harness.kafka import Kafka
from system.harness.visitor import MARKUP, Visitor, field
from system.harness.web import authority, request

slow = pytest.mark.slow


def settings_of(properties):
    return {**dict(line.split("=", 1) for line in properties.splitlines()), "log_level": 0}


def test_site_can_neither_read_nor_forge_others(hub, new_site):
    own, other = new_site(hub), new_site(hub)

    def denied(*words, file=own.credentials):
        hub.cli.run(
            *words, "-F", file, "-b", hub.sasl_bootstrap, status=1, says="AUTHORIZATION_FAILED", stdin=b"forged\n"
        )

    hub.cli.run("produce", own.upstream(), "-F", own.credentials, stdin=b"own\n")
    for topic in [
        other.upstream(),
        *(f"_tailwater_fleet.{other.name}.{it}" for it in ("config", "status", "positions")),
    ]:
        denied("produce", topic)
        denied("consume", topic, "-o", "start:end")
    denied("topics", "create", own.upstream("more"))
    denied("fleet", "configure", own.name, "--labels", "a=b")
    denied("fleet", "configure", own.name, "--labels", "a=b", file=hub.properties(hub.user("writer", "topic:*=all")))
    denied("fleet", "revoke", other.name, "-y")
    with pytest.raises(KafkaException, match="TRANSACTIONAL_ID_AUTHORIZATION_FAILED"):
        Producer(
            {**settings_of(own.credentials.read_text()), "transactional.id": f"_tailwater_fleet.{other.name}"}
        ).init_transactions(60)
    assert [row["site"] for row in hub.cli.rows("fleet", "list", "-F", own.credentials)] == [own.name]

    report = ["produce", f"_tailwater_fleet.{own.name}.status", "--key", "status", "-F", own.credentials]
    hub.cli.run(*report, "--compression", "zstd", stdin=b"x" * 100_000, status=1, says="MESSAGE_TOO_LARGE")
    hub.cli.run(*report, stdin=b"garbage")
    assert (own.status()["state"], other.status()["state"]) == ("unknown", "enrolled")


@pytest.mark.parametrize("says", ["needs an authorizer", "allow.everyone", "allows User"])
def test_refuses_a_cluster_that_would_not_isolate_sites(deploy, says):
    with deploy("open", Standalone) as hub:
        hub.configure(
            {}
            if "authorizer" in says
            else {**AUTHORIZER, "allow.everyone.if.no.acl.found": json.dumps("everyone" in says)}
        ).start()
        if "User" in says:
            hub.command("acls", "allow", "*", "read", "topic:si*")
        hub.cli.run("fleet", "enroll", "a", "--credentials", hub.work / "a", status=1, says=says)
        assert not (hub.work / "a").exists()


@pytest.mark.kafka
def test_refuses_apache_kafka(deploy):
    with deploy("kafka", Kafka) as hub:
        hub.enable_acls().configure({"allow.everyone.if.no.acl.found": "false"}).start()
        hub.cli.run(
            "fleet", "enroll", "a", "--credentials", hub.work / "a", status=1, says="not a version of Tailwater"
        )


def test_refuses_public_acls_with_which_a_site_could_gain_access(deploy):
    for operation, resource in (("alter", "cluster"), ("create-tokens", "user:*")):
        with deploy("open", Standalone) as hub:
            hub.configure(AUTHORIZER).start().command("acls", "allow", "*", operation, resource)
            hub.cli.run("fleet", "enroll", "a", "--credentials", hub.work / "a", status=1, says="allows User")


def test_simultaneous_changes_take_effect_or_fail(hub):
    def call(method, path="", body=None):
        return request(method, f"{hub.urls['http']}/v1/sites{path}", body, user=hub.root)

    def race(*calls):
        with ThreadPoolExecutor(len(calls)) as pool:
            return list(pool.map(lambda it: call(*it).status, calls))

    assert sorted(race(*[("POST", "", {"name": "race"})] * 3)) == [201, 409, 409]
    assert set(re.findall(r"site\.race\.\w+", hub.command("acls", "list"))) == {call("GET", "/race").ok()["user"]}
    for turn in range(5):
        changes = [{"file": f"edge: {{}} # {turn}"}, {"labels": {"turn": str(turn)}}]
        statuses = race(*(("PATCH", "/race", it) for it in changes))
        site = call("GET", "/race").ok()
        assert 204 in statuses and statuses == [204 if it.items() <= site.items() else 409 for it in changes]
    for status in (0, 1):
        hub.cli.run(
            "fleet", "configure", "race", "--labels", "a=b", "--if-revision", str(site["revision"]), status=status
        )
    call("PATCH", "/race", {"labels": {}, "if_revision": site["revision"]}).rejected(40901)
    assert race(("DELETE", "/race/credentials"), *[("PATCH", "/race", {"file": site_file()})] * 3)[0] == 204
    assert call("GET", "/race").ok()["state"] == "revoked"


def test_status_cannot_flood_the_list(hub, new_site):
    site = new_site(hub)
    for fields in ({"version": "x" * 60_000}, {"errors": [""] * 10_000}, {"errors": ["x" * 60_000]}):
        status = {"version": "1", "heartbeat_ms": 600_000, "has_conflict": False, "errors": [], **fields}
        hub.produce(f"_tailwater_fleet.{site.name}.status", [("status", json.dumps(status))])
        assert len(str(site.status())) < 2000


@slow
def test_site_cannot_use_the_schemas_of_others(hub):
    def enroll(name):
        settings = settings_of(
            request("POST", f"{hub.urls['http']}/v1/sites", {"name": name}, user=hub.root).ok(201)["properties"]
        )
        return f"{settings['sasl.username']}:{settings['sasl.password']}"

    def register(user, subject, doc=""):
        schema = json.dumps({"type": "record", "name": "R", "fields": [], "doc": doc})
        return request("POST", f"{url}/subjects/{subject}/versions", {"schema": schema}, user=user)

    url, hostile, other = hub.urls["registry"], enroll("shop"), enroll("shop2")
    hub.wait("the registry is ready", lambda: request("GET", f"{url}/ready").status == 200)
    assert register(hostile, "sites.shop2.a-value").status == 403
    assert register(hostile, "sites.shop.a-value", "its own").status == 200
    schema_id = register(other, "sites.shop2.a-value").ok()["id"]
    assert request("GET", f"{url}/schemas/ids/{schema_id}", user=hostile).status in (403, 404)


def test_upstream_topic_accepts_and_keeps_the_backlog(hub, new_site):
    day_ms = 86_400_000
    cases = {
        "plain": ({}, "retention.ms", 14 * day_ms),
        "long": ({"retention.ms": 30 * day_ms}, "retention.ms", 37 * day_ms),
        "unlimited": ({"retention.ms": "-1"}, "retention.ms", -1),
        "compacted": ({"cleanup.policy": "compact"}, "retention.ms", -1),
        "large": ({"max.message.bytes": 3_000_000}, "max.message.bytes", 6_000_000),
    }
    site = new_site(
        hub,
        site_file(
            {"forward": {name: {} for name in cases}}, topics={name: {"configs": it[0]} for name, it in cases.items()}
        ),
    )
    for name, (_, key, expected) in cases.items():
        (configs,) = hub.admin.describe_configs([ConfigResource("topic", site.upstream(name))]).values()
        assert configs.result()[key].value == str(expected)


def test_rejects_invalid_files_and_names(hub):
    for file, says in {
        "edge: {bandwith: 1MB}": "unknown field",
        "edge: {bandwidth: 0}": "at least 1KB",
        "edge: {registry: 'http://hub.example'}": "https",
        "edge: {forward: {'a*': {}}}": "not a topic name",
        "topicz: {}": "unknown field",
        "schemas: {a: {file: /etc/passwd}}": "other files",
        "pipelines: {a: {steps: [{wasm: /etc/passwd}]}}": "other files",
        "users: {a: {password: 'env:HOME'}}": "cannot have `users`",
        "#" * 140_000: "exceeds",
        "[" * 5000: "exceeds",
        f"a: &a {'x' * 10_000}\nb: [{'*a,' * 1000}]": "aliases",
        site_file({"forward": {str(it): {} for it in range(257)}}): "at most 256",
    }.items():
        hub.cli.run("fleet", "configure", "a", "-f", "-", stdin=file.encode(), status=2, says=says)
    hub.cli.run("fleet", "enroll", "a.b", status=2, says="invalid site name")
    for pattern in ("*", "s*", "sites.b.a", "_*"):
        hub.cli.run("fleet", "enroll", "a", "--read", pattern, status=2, says="cannot read")


def test_assigns_files_by_label(hub, new_site):
    sites = [new_site(hub, options=["--labels", labels]) for labels in ("ring=1,kind=shop", "ring=1", "ring=2")]
    for flags, revisions in ((["--dry-run"], [0, 0, 0]), ([], [1, 1, 0])):
        hub.command("fleet", "configure", "-l", "ring=1", "-f", "-", *flags, stdin="edge: {}")
        assert [it.status()["revision"] for it in sites] == revisions
    assert hub.command("fleet", "export", sites[0].name) == "edge: {}"
    assert '"file": "edge: {}"' in hub.command("fleet", "export", sites[0].name, "--format", "json")
    hub.cli.run("fleet", "configure", "-l", "ring=3", "--labels", "a=b", status=1, says="no site has")


@slow
def test_revoked_site_keeps_its_records_until_it_is_enrolled_again(hub, site):
    connected, errors = Producer(settings_of(site.credentials.read_text())), []
    connected.produce(site.upstream(), "connected")
    connected.flush()
    site.produce("a", ["before"])
    site.forwarded("before")
    hub.command("fleet", "revoke", site.name, "-y")
    site.produce("a", ["after"])
    site.expect("revoked").node.wait_for_log("forwarding a: ")
    assert site.forwarded("before") == ["connected", "before"]
    site.credentials.unlink()
    site.enroll()
    connected.produce(site.upstream(), "stolen", on_delivery=lambda error, _: errors.append(error.name()))
    connected.flush()
    assert errors == ["TOPIC_AUTHORIZATION_FAILED"]
    site.restart()
    assert site.forwarded("after") == ["connected", "before", "after"]


@slow
def test_rolls_back_a_file_that_breaks_the_link(hub, new_site):
    site = new_site(hub).enable_secure_mode()
    site.services = "none"
    user = site.start().user("edge", "cluster=all", "topic:*=all")
    site.node.stop()
    site.services = "edge"
    site.start("--edge-client-config", site.properties(user)).expect()
    for says, file in {
        "not be allowed to read": site_file(acls=[{"principal": "User:edge", "resource": "topic:a", "deny": ["read"]}]),
        "needs a registry": site_file({"registry": "http://127.0.0.1:1"}),
        "allow-destructive": site_file(topics={"a": {"configs": {"retention.ms": 1}}}),
    }.items():
        site.assign(file)
        site.expect("failing", says=says, applied=0)
        site.command("produce", "a", stdin=says)
        site.forwarded(says)
    site.assign(site_file())
    site.expect(applied=4)
    assert "deny" not in site.command("apply", "export")


@slow
def test_rolls_back_a_broken_download_and_reports_a_failing_one(hub, new_site):
    def file(**changes):
        link = {
            "bootstrap.servers": hub.sasl_bootstrap,
            "secret": site.credentials.name,
            "topics": topic,
            "groups": "",
            "sync.schemas": False,
            "refresh.ms": 200,
        }
        return site_file(links={"hub": {**link, **changes}})

    topic = hub.topic()
    site = new_site(hub, options=["--read", topic]).start("--link-secrets-dir", hub.work)
    site.assign(file())
    site.expect(applied=1).assign(file(secret=""))
    site.expect("failing", says="rejected revision 2", applied=1)
    hub.produce(topic, ["price"])
    site.wait("the record is downloaded", lambda: site.consume(topic))
    site.assign(file())
    site.expect(applied=3)
    hub.delete_topic(topic)
    site.expect("failing", says="downloading: link hub")


def test_http_api(hub):
    def call(method, path="", body=None, user=hub.root):
        return request(method, f"{hub.urls['http']}/v1/sites{path}", body, user=user)

    settings = settings_of(call("POST", body={"name": "web", "labels": {"via": "http"}}).ok(201)["properties"])
    as_site = f"{settings['sasl.username']}:{settings['sasl.password']}"
    call("POST", body={"name": "web"}).rejected(40901)
    call("PATCH", "/web", {"file": ""}, as_site).rejected(40301)
    call("PATCH", "/web", {"file": "edge: 1"}).rejected(40001)
    call("PATCH", "", {"file": ""}).rejected(40001)
    call("PATCH", "?selector=via=http", {"file": site_file()}).ok(204)
    assert call("GET", "/web").ok()["file"] == site_file()
    call("DELETE", "/web/credentials").ok(204)
    assert [it["state"] for it in call("GET", "?selector=via=http").ok()["sites"]] == ["revoked"]
    call("GET", "/missing").rejected(40405)


def test_console(hub):
    name, password = hub.root.split(":")
    visitor = Visitor(authority(hub.urls["console"])).sign_in(name, password=password)
    page = visitor.get(
        "/changes/enroll-site",
        200,
        {"csrf": field(visitor.get("/fleet"), "csrf"), "name": "kiosk", "labels": "via=console"},
    )
    visitor.get("/confirm", 303, {it: field(page, it) for it in ("csrf", "id")})
    settings = settings_of(html.unescape(re.search('id="credentials">([^<]*)', page)[1]))
    site = Producer(settings)
    site.produce(
        "_tailwater_fleet.kiosk.status",
        json.dumps({"version": MARKUP, "heartbeat_ms": 600_000, "has_conflict": False, "errors": [MARKUP]}),
        "status",
    )
    site.flush()
    visitor.change("configure-sites", selector="via=console", file="edge: {bandwidth: 7MB}")
    page = visitor.get("/site?name=kiosk")
    assert "7MB" in page and "failing" in page and MARKUP not in page + visitor.get("/fleet")
    visitor.change("revoke-site", name="kiosk")
    assert "revoked" in visitor.get("/site?name=kiosk")
    assert settings["sasl.password"] not in hub.node.log.read_text()


@slow
def test_console_rejects_a_form_of_an_older_revision(hub, new_site):
    site, (name, password) = new_site(hub, options=["--labels", "a=b"]), hub.root.split(":")
    with Browser() as browser:
        browser.open(f"{hub.urls['console']}/fleet")
        browser.submit("form", user=name, password=password)
        browser.wait_for(site.name)
        for is_stale in (True, False):
            browser.open(f"{hub.urls['console']}/site?name={site.name}")
            browser.click("[data-open=configure-site]")
            if is_stale:
                site.assign("edge: {}\n")
            browser.submit("dialog[open] form", labels="")
            browser.submit("form[action='./confirm']")
            browser.wait_for("changed by someone else" if is_stale else "Configured")
        assert not browser.problems
    assert (site.status()["labels"], hub.command("fleet", "export", site.name)) == ("", "edge: {}\n")


@slow
def test_example(tmp_path):
    script = ROOT / "examples/edge/run"
    (tmp_path / "tailwater").symlink_to(BINARY)
    environment = {**os.environ, "PATH": f"{tmp_path}:{os.environ['PATH']}", "TMPDIR": str(tmp_path)}
    words = [*network.isolate(), "sh", "-c", 'ip link set lo up && "$0"', script]
    printed = subprocess.run(words, env=environment, stdout=subprocess.PIPE, text=True, check=True).stdout
    assert printed.splitlines() == re.findall("^#> (.*)", script.read_text(), re.MULTILINE)
