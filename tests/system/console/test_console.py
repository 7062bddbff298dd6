"""The console's pages, changes and security."""

import base64
import contextlib
import html
import json
import os
import re
import socket
import struct
import time
from urllib.parse import urlencode

import pytest

from system.harness.accessibility import phone, violations
from system.harness.cli import Cli
from system.harness.cluster import StableCluster
from system.harness.ports import free_address
from system.harness.sasl import CREATE_TOPICS, Connection, array, string
from system.harness.visitor import MARKUP, Visitor, field
from system.harness.waiting import wait_until

pytestmark = pytest.mark.brokers("standalone", "kafka")


def audited_topics(log):
    """Returns the user who created each topic, according to the broker's audit log."""
    entries = [json.loads(line) for line in log.read_text().split("\n")[:-1]]
    created = [
        entry for entry in entries if entry["message"] == "change" and entry["api"]["operation"] == "CreateTopics"
    ]
    return {entry["resources"][0]["name"]: entry["actor"]["user"]["name"] for entry in created}


def test_every_page_renders(site):
    latency = "Waiting for the disk to make the write durable" if site.admin else "started without an admin address"
    for name, path, text in (
        ("overview", "/", "Disk used"),
        ("topics", "/topics?topics.q=orders", "300"),
        ("topic", "/topic?name=orders", "End offset"),
        ("consumers", "/topic?name=orders&tab=consumers", "billing"),
        ("configs", "/topic?name=orders&tab=configs", "retention.ms"),
        ("load", "/topic?name=orders&tab=load", "Find hot keys"),
        ("hot-keys", "/topic?name=orders&tab=load&keys=sample", "No key has a tenth"),
        ("messages", "/messages?topic=orders", '"odd":1'),
        ("message", "/message?topic=orders&partition=0&offset=0", '"odd": '),
        ("groups", "/groups", "orders"),
        ("group", "/group?name=billing", "orders-2"),
        ("brokers", "/brokers", "Stalls since startup" if site.admin else "No partitions are being moved"),
        ("broker", "/broker?id=1", "Source"),
        ("latency", "/latency?percentile=50&last=3600", latency),
        ("security", "/security?tab=quotas", "Set quota"),
        ("no-links", "/links", "There are no links"),
        ("query", "/query", "no analytics service"),
        ("missing", "/topic?name=missing", "Not found"),
    ):
        assert text in site.visit(path), (path, site.browser.text())
        site.inspect(name)
    if site.admin:
        site.visit("/latency?api=Produce")
        site.browser.evaluate("document.querySelector('.heat-map a').dispatchEvent(new MouseEvent('click'))")
        site.browser.wait_for("Slowest Produce requests from", "#slow")


@pytest.mark.brokers("standalone")
def test_pages_of_links_sites_and_gateways_render(site, work, own_console):
    console, address = own_console("--console-gateways", f"http://{free_address()}")
    cli = Cli("broker", address, str(work))
    cli.run("links", "create", "east", "--from", site.broker.bootstrap, "--topics", "orders")
    Visitor(console).shows("/link?name=east", "orders</a>")
    site.open.change("enroll-site", name="oslo", labels="region=north", upstream=site.broker.sasl_bootstrap)

    for name, url, text in (
        ("links", f"{console}/links", "east"),
        ("link", f"{console}/link?name=east", "Time behind"),
        ("gateways", f"{console}/gateways", "No gateway has responded"),
        ("fleet", f"{site.open.address}/fleet", "oslo"),
        ("site", f"{site.open.address}/site?name=oslo", "Assigned revision"),
    ):
        assert text in site.browser.open(f"http://{url}"), (url, site.browser.text())
        site.inspect(name)
    site.visit("/topics")


def test_accessibility_check_finds_poor_contrast(site):
    site.visit("/links")
    site.browser.evaluate("document.querySelector('.brand').style.color = 'var(--border)'")
    [violation] = violations(site.browser)
    assert violation.startswith("color-contrast in 1 elements")


def test_first_tab_stop_skips_the_menu(site):
    def press(key, code):
        for event in ("keyDown", "keyUp"):
            site.browser.call("Input.dispatchKeyEvent", type=event, key=key, windowsVirtualKeyCode=code)
        return site.browser.evaluate("document.activeElement.innerText")

    site.visit("/topics")
    assert press("Tab", 9) == "Skip to content"
    press("Enter", 13)
    assert press("Tab", 9) == "User topics"


def test_phone_shows_lag_and_values_and_a_menu_on_request(site):
    """`Site.inspect` checks that nothing is beside the screen, and this test that nothing is hidden or cut off."""
    browser = site.browser
    is_whole = "{ const element = document.querySelector(%r); element.scrollWidth <= element.clientWidth }"
    with phone(browser):
        for path, selector, text in (
            ("/groups", "[data-label=Lag]", "0"),
            ("/group?name=billing", "[data-label=Lag]", "0"),
            ("/messages?topic=orders", ".record summary > :last-child", '"odd":'),
        ):
            assert "Security" not in site.visit(path)
            assert text in browser.text(selector) and browser.evaluate(is_whole % selector), path
        browser.click("#menu")
        assert "Security" in browser.text()


def test_internal_topics_are_shown_only_on_request(site):
    for topic in ("_schemas", "_tailwater_example", "_of_another_tool"):
        site.cli.run("topics", "create", topic)
        site.open.shows("/topics?show=all", f">{topic}<")
    listed = re.findall(r">(_\w+)</a>", site.open.get("/topics"))
    assert listed == ["_of_another_tool"]
    assert "<title>_" not in site.open.get("/messages")


def test_runtime_is_shown(site):
    [broker] = site.cli.rows("info")
    for page in ("/brokers", "/broker?id=1"):
        shown = site.open.get(page)
        assert ("Poll mode" in shown) == site.broker.is_tailwater
        if site.broker.is_tailwater:
            assert all(f">{broker[column]}<" in shown for column in ("engine", "cpus", "poll")), shown


def test_shards_and_moves_are_shown(site):
    site.create("placed", 2)
    pages = ("/topic?name=placed", "/brokers")
    if not site.broker.is_tailwater:
        assert not any(text in site.open.get(page) for page in pages for text in ("s shard", "Moves between shards"))
        return

    site.cli.run("topics", "alter", "placed", "-c", "shard.width=2")
    for page in pages:
        site.open.shows(page, "shard.width was set to 2")
    site.visit(pages[0])
    site.inspect("moves")
    shards = [str(row["shard"]) for row in site.cli.rows("topics", "describe", "placed")]
    cells = "[...document.querySelector('table').querySelectorAll('tbody td:last-child')].map(cell => cell.innerText)"
    assert site.browser.evaluate(cells) == shards and sorted(shards) == ["0", "1"]


def test_topic_is_created_searched_and_deleted_after_confirmation(site):
    browser = site.browser
    site.visit("/topic?name=orders&tab=configs")
    browser.evaluate(
        "{ const q = document.querySelector('[type=search]'); q.value = 'cleanup'; q.dispatchEvent(new Event('input', {bubbles: true})) }"
    )
    wait_until("the search is applied", lambda: "retention.ms" not in browser.text("[data-rows]"))
    assert "cleanup.policy" in browser.text("[data-rows]") and "configs.q=cleanup" in browser.evaluate(
        "location.search"
    )
    site.visit("/topics")
    browser.click("[data-open=create-topic]")
    browser.submit("#create-topic form", topic="fresh", configs="no.such=1")
    browser.wait_for("INVALID_CONFIG", "#review")
    browser.click("#review [data-close]")
    browser.submit("#create-topic form", configs="retention.ms=60000")
    browser.wait_for("Create topic fresh?", "#review")
    site.open.get("/topic?name=fresh", 404)
    browser.submit("#review form")
    browser.wait_for("Created topic fresh.")
    site.open.shows("/topic?name=fresh&tab=configs", "(1 min)")
    site.open.get("/confirm", 400, {**site.open.plan("delete-topic", topic="fresh"), "challenge": "other"})
    site.visit("/topic?name=fresh")
    browser.click("[formaction*=delete-topic]")
    browser.submit("#review form", challenge="fresh")
    browser.wait_for("Deleted topic fresh.")


def test_records_are_text_and_tailed_live(site):
    site.create("untrusted", 2)
    site.visit("/messages?topic=untrusted&from=live")
    site.browser.wait_for("Live.", "#tail-status")
    site.open.change("produce", topic="untrusted", key=MARKUP, value=f'{{"{MARKUP}":1}}', headers=f"h={MARKUP}")
    site.browser.wait_for(MARKUP, "#tail")
    assert site.browser.evaluate("document.querySelector('#injected') === null")
    assert MARKUP in site.visit("/messages?topic=untrusted") and site.browser.evaluate(
        "document.querySelector('#injected') === null"
    )
    with contextlib.ExitStack() as streams:
        first_lines = [
            streams.enter_context(site.open.send("/messages/tail?topic=untrusted")).readline() for _ in range(9)
        ]
    assert first_lines[-1] == b"event: problem\n" and first_lines[0].startswith(b"id:"), first_lines


def test_pages_contain_every_match_once(site):
    def walk(**query):
        path, found = "/messages?" + urlencode({"topic": "orders", **query}), []
        while path:
            page = site.open.get(path)
            found += map(int, re.findall(r'class="mono">k(\d+)<', page))
            path = (link := re.search(r'rel="next" href="\.([^"]+)"', page)) and html.unescape(link[1])
        return sorted(found)

    for start in ({"from": "newest"}, {"from": "oldest"}, {"from": "time", "at": "-1h"}):
        assert walk(**start) == list(range(300)), start
        assert walk(**start, match="json", filter="odd=1") == list(range(1, 300, 2)), start
    assert walk(match="regex", filter="^k7.?$") == [7, *range(70, 80)]
    assert walk(partition=1) == walk(partition=1, at=0, **{"from": "offset"}) != []


def test_settings_and_offsets_are_changed(site):
    visitor = site.open
    visitor.change("reset-offsets", group="billing", to="earliest")
    visitor.shows("/group?name=billing", "<dd>300</dd>")
    site.cli.run("consume", "orders", "-G", "obsolete")
    visitor.change("delete-group", group="obsolete")
    visitor.get("/group?name=obsolete", 404)
    site.create("grown", 1)
    visitor.change("add-partitions", topic="grown", total=7)
    visitor.shows("/topic?name=grown", "<dd>7</dd>")
    visitor.change("set-config", topic="grown", key="retention.ms", value=7_200_000)
    visitor.shows("/topic?name=grown&tab=configs", "(2 h)")
    visitor.change("set-quota", user="(default)", key="producer_byte_rate", value=9_000_000)
    visitor.shows("/security?tab=quotas", "9 MB/s")
    visitor.change("remove-quota", user="(default)", key="producer_byte_rate")
    wait_until("the quota is gone", lambda: "9 MB/s" not in visitor.get("/security?tab=quotas"))
    site.add_user("leaver")
    visitor.change("delete-user", user="leaver")
    wait_until("the user is gone", lambda: "leaver" not in visitor.get("/security"))


def test_menu_has_only_pages_that_work(site):
    site.visit("/")
    paths = site.browser.evaluate("[...document.querySelectorAll('aside nav a')].map(link => link.pathname)")
    assert "/messages" in paths and paths[1] == ("/latency" if site.admin else "/brokers")
    assert "JOBS" not in site.browser.text("aside") and "DATA" in site.browser.text("aside")
    for path in paths:
        site.open.get(path)


def test_broker_configuration_is_edited(site):
    browser, page = site.browser, "/broker?id=1&configs.q=num.io.threads"
    assert ("No effect" in site.visit(page)) == bool(site.admin)
    browser.click("[data-open=set-config]")
    site.inspect("broker-edit")
    browser.submit("#set-config form", value="9", scope="cluster")
    browser.wait_for("Set num.io.threads=9 on all brokers?", "#review")
    site.inspect("broker-confirm")
    browser.submit("#review form")
    browser.wait_for("on all brokers.")
    site.open.shows(page, "reset-config")
    assert "num.io.threads" in site.cli.text("configs", "describe")
    site.visit(page)
    browser.click("[formaction*=reset-config]")
    browser.submit("#review form")
    wait_until("the value is reset", lambda: "num.io.threads" not in site.cli.text("configs", "describe"))
    if site.admin:
        assert "No effect" in site.open.get("/topic?name=orders&tab=configs&configs.q=preallocate")
        assert "No effect" not in site.open.get("/topic?name=orders&tab=configs&configs.q=retention.ms")
    else:
        # Only Kafka has dynamic secrets.
        site.open.change("set-config", broker=1, key="listener.name.plaintext.ssl.key.password", value="hunter2")
        shown = site.open.get(site.open.headers["Location"]) + site.log.read_text()
        assert "plaintext.ssl.key.password" in shown and "hunter2" not in shown


def test_download_has_the_shown_messages_or_fails(site):
    shown = re.findall(r"\bk\d+", site.visit("/messages?topic=orders&match=json&filter=odd%3D1"))
    link = site.browser.evaluate("document.querySelector('[href*=download]').getAttribute('href')")[1:]
    lines = site.open.get(link).splitlines()
    assert site.open.headers["Content-Disposition"] == 'attachment; filename="orders.jsonl"'
    assert len(lines) == 50 and {json.loads(line)["key"] for line in lines} == set(shown)
    assert set(lines) < set(site.cli.text("consume", "orders", "--format", "jsonl").splitlines())
    site.open.get("/messages/download?topic=orders&records=0-0.0-999", 404)
    site.open.get("/messages/download?topic=orders&records=" + ".".join(f"0-{n}" for n in range(51)), 400)
    Visitor(site.secured).get(link, 303)


@pytest.mark.slow
@pytest.mark.brokers("standalone")
def test_download_is_limited_in_size(site):
    site.create("huge", 1)
    site.cli.run("produce", "huge", stdin=(b"x" * 900_000 + b"\n") * 20)
    assert len(json.loads(site.open.get("/messages/download?topic=huge&records=0-7"))["value"]) == 900_000
    assert "16 MiB" in site.open.get(
        "/messages/download?topic=huge&records=" + ".".join(f"0-{n}" for n in range(20)), 400
    )


@pytest.mark.slow
@pytest.mark.brokers("standalone")
def test_schema_is_edited_and_used_to_produce(site, own_console):
    def order(*fields):
        return json.dumps({"type": "record", "name": "Order", "fields": [{"name": "id", "type": "int"}, *fields]})

    def review(form, text, **values):
        browser.submit(f"#{form} form", **values)
        browser.wait_for(text, "#review")

    def confirm(text):
        browser.submit("#review form")
        browser.wait_for(text)

    flags = ["--registry", free_address(), "--console-messages"]
    console, _ = own_console(*flags, services="console,registry")
    browser, visitor = site.browser, Visitor(console)
    visitor.shows("/schemas", "There are no subjects")
    visitor.change("create-topic", topic="typed")
    browser.open(f"{visitor.origin}/schemas")
    browser.click("[data-open=register-schema]")
    review("register-schema", "Register a new version", subject="typed-value", schema=order())
    confirm("Schema ID")
    browser.click("[data-open=register-schema]")
    site.inspect("schema-edit")
    review("register-schema", "already version 1")
    review("register-schema", "incompatible", schema=order({"name": "note", "type": "string"}))
    review("register-schema", '+       "name": "note"', schema=order({"name": "note", "type": "string", "default": ""}))
    site.inspect("schema-confirm")
    confirm("Changes from version 1")
    site.inspect("schema")

    browser.open(f"{visitor.origin}/messages?topic=typed")
    browser.click("[data-open=produce]")
    site.inspect("produce")
    review("produce", "does not match the schema", value='{"id":"text"}')
    review("produce", "typed-value, ID 2", key="k", value='{"id":100,"note":"a"}')
    confirm('{"id":100,"note":"a"}')
    site.inspect("decoded")
    link = "/messages/download?topic=typed&records=0-0"
    assert json.loads(visitor.get(link))["value"] == '{"id":100,"note":"a"}'
    assert base64.b64decode(json.loads(visitor.get(f"{link}&raw=true"))["value"]["base64"]) == b"\0\0\0\0\2\xc8\1\2a"

    visitor.change("set-compatibility", subject="typed-value", level="FULL")
    visitor.change("delete-schema", subject="typed-value", version=2)
    page = visitor.get("/schema?subject=typed-value")
    assert "<dd>FULL</dd>" in page and "Version</dt><dd>1</dd>" in page
    visitor.change(
        "register-schema", subject="list", format="AVRO", schema='["null","Order"]', references="Order=typed-value:1"
    )
    visitor.change("delete-schema", 400, subject="typed-value")
    visitor.change("delete-schema", subject="list")
    visitor.get("/schema?subject=list", 404)


@pytest.mark.slow
@pytest.mark.brokers("standalone")
def test_overview_shows_maintenance_and_a_failed_node(site, deploy):
    with deploy("console-cluster", StableCluster) as cluster:
        cli = cluster.start().cli
        visitor = Visitor(site.start_console(cluster.nodes[1].address))
        cli.run("topics", "create", "orders", "-p", "7", "-r", "3")
        cli.run("consume", "orders", "-G", "billing")
        cli.run("cluster", "maintenance", "2", "-y")
        visitor.shows("/broker?id=2", "This broker is in maintenance")
        cluster.nodes[3].kill()
        visitor.shows("/", "1 fenced broker")
        visitor.shows("/", ">7 under-replicated partitions")
        text = site.browser.open(visitor.origin)
        site.inspect("degraded")
        [internal] = re.findall(r"Internal partitions\s+(\d+)", text)
        assert re.search(r"Partitions\s+7\s", text) and f"{internal} under-replicated internal partitions" in text, text
        assert re.findall("Running|Maintenance|Fenced|Not responding", text) == ["Running", "Maintenance", "Fenced"], (
            text
        )
        site.visit("/topics")


def test_forged_requests_are_rejected(site):
    visitor = site.open
    planned = visitor.plan("create-topic", topic="forged")
    assert "CSRF" in visitor.get("/confirm", 403, {"id": planned["id"]})
    assert "CSRF" in visitor.get("/changes/delete-topic", 403, {"topic": "orders", "csrf": "0"})
    assert "Cross-origin" in visitor.get("/confirm", 403, planned, Origin="http://attacker.example")
    assert "DNS rebinding" in visitor.get("/topics", 403, Host="attacker.example")
    visitor.get(f"/confirm?{urlencode(planned)}", 405)
    visitor.get("/changes/produce", 413, {"value": "x" * 270_000})
    visitor.get("/topic?name=forged", 404)
    assert "default-src 'none'" in visitor.headers["Content-Security-Policy"]
    visitor.get("/confirm", 303, planned)
    assert "already submitted" in visitor.get("/confirm", 404, planned)


def test_broker_authorizes_each_user(site):
    site.add_user("alice")
    browser = site.browser
    assert "Sign in" in browser.open(f"http://{site.secured}/topics")
    browser.submit("form", mechanism="SCRAM-SHA-512", user="alice", password="wrong")
    browser.wait_for("rejected these credentials")
    site.inspect("sign-in")
    browser.submit("form", password="secret")
    browser.wait_for("There are no topics that you may see")
    assert browser.evaluate("document.cookie") == ""

    alice = Visitor(site.secured).sign_in("alice")
    for path in (
        "/topic?name=orders",
        "/group?name=billing",
        "/latency",
        "/messages/download?topic=orders&records=0-0",
        "/message?topic=orders&partition=0&offset=0",
    ):
        alice.get(path, 403)
    assert all(
        name not in alice.get(path)
        for path in ("/", "/groups", "/brokers")
        for name in ("orders", "billing", "Stalls", "p99")
    )
    assert "Not authorized" in alice.get("/security")
    assert "Not authorized" in alice.change("set-password", 403, user="alice", password="other")
    acl = {
        "principal": "alice",
        "permission": "ALLOW",
        "operation": "WRITE",
        "resource": "TOPIC",
        "pattern": "LITERAL",
        "name": "inbox",
    }
    site.create("inbox", 1)
    for slip, cause in [
        ({"name": "in*"}, "is not a wildcard"),
        ({"name": "in*", "resource": "GROUP", "operation": "READ"}, "is not a wildcard"),
        ({"name": "*", "pattern": "PREFIXED"}, "must not end with"),
        ({"name": "inbox "}, "ends with a space"),
        ({"principal": "user:alice"}, "exactly that case"),
        ({"host": "localhost"}, "IP address"),
        ({"resource": "GROUP"}, "no such operation"),
    ]:
        csrf = field(site.open.get("/brokers"), "csrf")
        assert cause in site.open.get("/changes/create-acl", 400, {"csrf": csrf, **acl, **slip})
    site.open.change("create-acl", **acl)
    alice.shows("/topics", "inbox")
    alice.change("produce", topic="inbox", value="confidential")
    assert "Not authorized" in alice.get("/messages?topic=inbox")
    site.open.change("delete-acl", **acl)
    alice.shows("/topics", "There are no topics")
    alice.get("/sign-out", 303, {"csrf": field(alice.get("/topics"), "csrf")})
    alice.get("/topics", 303)
    log = site.log.read_text()
    [applied] = [line for line in log.splitlines() if "Produce a message to `inbox`" in line]
    assert "alice" in applied and "127.0.0.1" in applied and "confidential" not in log and "secret" not in log, log


def test_password_guessing_locks_nobody_out(site):
    site.add_user("bob")
    for _ in range(5):
        Visitor(site.secured).sign_in("bob", 401, "guess")
    Visitor(site.secured).sign_in("bob")


def test_plain_and_bearer_users_are_audited(work, own_console):
    def token(user, lifetime_s):
        now = int(time.time())
        parts = ({"alg": "none"}, {"sub": user, "iat": now - 7200, "exp": now + lifetime_s})
        return "".join(base64.urlsafe_b64encode(json.dumps(part).encode()).decode().rstrip("=") + "." for part in parts)

    audit, password = work / "audit", work / "password"
    password.write_text("secret")
    handler = (
        "org.apache.kafka.common.security.oauthbearer.internals.unsecured.OAuthBearerUnsecuredValidatorCallbackHandler"
    )
    settings = ["sasl.enabled.mechanisms=PLAIN,OAUTHBEARER"]
    settings.append(f"listener.name.sasl_plaintext.oauthbearer.sasl.server.callback.handler.class={handler}")
    flags = [
        "--listen",
        f"SASL_PLAINTEXT://{free_address()}",
        "--audit-log",
        audit,
        "--first-user",
        f"carol={password}",
        *(word for line in settings for word in ("--set", line)),
    ]
    console, _ = own_console(*flags)
    Visitor(console).sign_in("carol", 401, "wrong", "PLAIN")
    Visitor(console).sign_in("carol", mechanism="PLAIN").change("create-topic", topic="by-plain")
    Visitor(console).sign_in("", 401, mechanism="OAUTHBEARER", token=token("dave", -3600))
    Visitor(console).sign_in("", mechanism="OAUTHBEARER", token=token("dave", 3600)).change(
        "create-topic", topic="by-bearer"
    )
    wait_until("both changes are audited", lambda: len(audited_topics(audit)) == 2)
    assert audited_topics(audit) == {"by-plain": "carol", "by-bearer": "dave"}, audited_topics(audit)


def test_secure_broker_serves_the_console_over_https(work, own_console):
    audit, secure = work / "audit", work / "data/secure"
    console, _ = own_console("--secure", "--audit-log", audit)
    admin = Visitor(console, secure / "ca.pem")
    admin.get("/topics", 303)
    admin.sign_in("admin", 401, "wrong")
    admin.sign_in("admin", password=(secure / "admin.password").read_text().strip())
    assert "; Secure" in admin.headers["Set-Cookie"]
    admin.change("create-topic", topic="over-tls")
    admin.shows("/topics", "over-tls")
    assert wait_until("the change is audited", lambda: audited_topics(audit)) == {"over-tls": "admin"}


@pytest.mark.slow
@pytest.mark.brokers("standalone")
def test_stalled_browsers_do_not_block_others(site):
    def produce(marker):
        # A quote is escaped as six bytes, so a page or a tail's update has 4.8 MB, more than a socket buffers by default.
        quotes = '"' * 8000
        lines = f"{quotes} {quotes}\n" * 49 + f"{quotes} {marker}\n"
        site.cli.run("produce", "large", "-f", "%k %v", stdin=lines.encode())

    def request_without_reading(path):
        host, port = site.open.address.split(":")
        connection = connections.enter_context(socket.socket())
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        connection.settimeout(60)
        connection.connect((host, int(port)))
        connection.sendall(f"GET {path} HTTP/1.1\r\nHost: {site.open.address}\r\n\r\n".encode())
        assert connection.recv(12, socket.MSG_PEEK) == b"HTTP/1.1 200", path

    site.create("large", 1)
    produce("first")
    assert len(site.open.get("/messages?topic=large")) > 4 << 20
    with contextlib.ExitStack() as connections:
        # More than the limits on a user's concurrent scans (6) and on tails that decode at once (2).
        for path in ["/messages?topic=large"] * 13 + ["/messages/tail?topic=large"] * 3:
            request_without_reading(path)
        tail = connections.enter_context(site.open.send("/messages/tail?topic=large"))
        assert tail.readline().startswith(b"id:")
        for update in range(4):
            produce(f"update-{update}")
            assert any(f"update-{update}".encode() in line for line in tail)
        site.open.change("produce", topic="large", value="from-the-console")
        assert "from-the-console" in site.open.get("/messages?topic=large")
        assert "orders" in site.visit("/topics")


@pytest.mark.slow
@pytest.mark.brokers("standalone")
def test_ten_thousand_topics_are_searched_and_sorted(site, work, own_console):
    def names(query):
        began, page = time.monotonic(), visitor.get(f"/topics?{query}")
        print(f"  /topics?{query} took {time.monotonic() - began:.2f} s")
        return re.findall(r">(t\d{4})</a>", page)

    console, address = own_console("--admin", free_address())
    visitor, topics = Visitor(console), [f"t{index:04}" for index in range(10_000)]
    with Connection(address) as admin:
        for first in range(0, len(topics), 1000):
            entries = [string(name) + struct.pack(">ihii", 1, 1, 0, 0) for name in topics[first : first + 1000]]
            admin.call(CREATE_TOPICS, 2, array(entries) + struct.pack(">i?", 60_000, False))
    Cli("broker", address, str(work)).run("produce", "t7777", stdin=b"record\n")
    assert names("") == topics[:50]
    assert names("topics.page=200") == topics[-50:]
    assert names("topics.sort=-Topic") == topics[:-51:-1]
    assert names("topics.sort=-Messages")[0] == "t7777"
    assert names("topics.q=t432") == topics[4320:4330]
    assert "of 10,000" in site.browser.open(f"{visitor.origin}/topics")
    site.browser.evaluate(
        "{ const q = document.querySelector('[type=search]'); q.value = 't9876'; q.dispatchEvent(new Event('input', {bubbles: true})) }"
    )
    site.browser.wait_for("t9876", "[data-rows]")
    site.visit("/topics")


@pytest.mark.slow
@pytest.mark.brokers("standalone")
def test_hung_broker_gives_an_error_page_until_it_resumes(site):
    site.visit("/topics")
    with site.broker.node.paused():
        # The signal is asynchronous. If the broker still serves the metadata, the page shows it without offsets.
        os.waitpid(site.broker.node.process.pid, os.WUNTRACED)
        assert "Cannot reach the cluster" in site.open.get("/topics", 502)
        site.browser.wait_for("Cannot reach the cluster")
    site.open.shows("/topics", "orders")
    site.browser.wait_for("orders")


def test_dead_broker_gives_an_error_page(site):
    """This kills the shared broker, so it must be the last test."""
    site.visit("/topics")
    site.broker.node.kill()
    assert "Cannot reach the cluster" in site.open.get("/", 502)
    site.browser.wait_for("Cannot reach the cluster")
