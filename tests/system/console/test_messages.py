"""Formats, resending, purging, masks and the read-only mode."""

import base64
import html
import json
import re
import struct
from urllib.parse import urlencode

import pytest

from system.harness.cli import Cli
from system.harness.ports import free_address
from system.harness.visitor import Visitor, field

pytestmark = pytest.mark.brokers("standalone", "kafka")

# As a Java Long, this number also reads as schema 1 followed by the Avro number -8257.
LONG = 25264385
SECRET = "4111-1111"


def binary(data):
    return {"base64": base64.b64encode(data).decode()}


def produce(cli, topic, *records):
    lines = "".join(json.dumps(record) + "\n" for record in records)
    cli.run("produce", topic, "--input", "jsonl", stdin=lines.encode())


def stored(visitor, topic, offset, partition=0):
    """Returns a record's key, value and headers, as the bytes that the broker has."""

    def data(text):
        if text is None:
            return None
        return text.encode() if isinstance(text, str) else base64.b64decode(text["base64"])

    record = json.loads(visitor.get(f"/messages/download?topic={topic}&records={partition}-{offset}&raw=true"))
    headers = [(data(header["key"]), data(header["value"])) for header in record["headers"]]
    return data(record["key"]), data(record["value"]), headers


def rejection(visitor, kind, status, **fields):
    """Returns the page with which the console refuses to plan a change."""
    return visitor.get(f"/changes/{kind}", status, {"csrf": field(visitor.get("/links"), "csrf"), **fields})


def edit(browser, url, expected, **values):
    """Edits and resends the message at `url`, and waits for `expected` in the confirmation."""
    browser.open(url)
    browser.click("[data-open=edit-message]")
    browser.submit("#edit-message form", **values)
    browser.wait_for(expected, "#review")
    browser.submit("#review form")
    browser.wait_for("Resent the message")


def test_keys_and_values_are_decoded_as_chosen(site):
    site.create("numbers", 1)
    formats = {"key-format": "int64", "value-format": "double"}
    site.open.change("produce", topic="numbers", key=LONG, value=1.5, **formats)
    site.open.change("produce", topic="numbers", key="text", value="text")
    assert stored(site.open, "numbers", 0) == (struct.pack(">q", LONG), struct.pack(">d", 1.5), [])

    query = urlencode({"topic": "numbers", **formats})
    assert "00 00 00 00 01 81 81 01" in site.open.get("/messages?topic=numbers")
    assert "int64 needs 8 bytes, but found 4" in site.open.get(f"/messages?{query}")
    page = site.open.get(f"/messages?{query}&filter={LONG}")
    assert f">{LONG}<" in page and ">1.5<" in page and "1 message of 2" in page

    link = html.unescape(re.search(r'href="\.(/message\?[^"]+)"', page)[1])
    assert "decoded as int64" in site.open.get(link)
    assert json.loads(site.open.get(f"/messages/download?{query}&records=0-0"))["key"] == str(LONG)
    assert "does not fit" in site.open.get(f"/messages/download?{query}&records=0-1", 400)
    assert "not valid as int64" in rejection(site.open, "produce", 400, topic="numbers", key="x", **formats)


def test_resending_keeps_the_bytes_that_are_not_edited(site):
    site.create("resent", 3)
    site.create("copies", 1)
    headers = [("a", None), ("a", ""), ("b", binary(b"\xff\0")), ("c=d", " spaced "), ("e", "two\r\nlines")]
    headers = [{"key": key, "value": value} for key, value in headers]
    line = json.dumps({"key": "", "value": "\nfirst\n", "headers": headers})
    site.cli.run("produce", "resent", "--input", "jsonl", "--partition", 2, stdin=line.encode())
    original = stored(site.open, "resent", 0, partition=2)
    key, value, headers = original
    assert key == b"" and len(headers) == 5

    browser, url = site.browser, f"{site.open.origin}/message?topic=resent&partition=2&offset=0"
    browser.open(url)
    browser.click("[data-open=resend]")
    browser.submit("#resend form")
    browser.wait_for("byte for byte", "#review")
    browser.submit("#review form")
    browser.wait_for("at offset 1 of partition 2")
    assert stored(site.open, "resent", 1, partition=2) == original

    site.open.change("resend", topic="resent", partition=2, offset=0, **{"to-topic": "copies"})
    assert stored(site.open, "copies", 0) == original

    edit(browser, url, "7 B, unchanged")
    assert stored(site.open, "resent", 2, partition=2) == original
    edit(browser, url, "9 B, edited", value="two\nlines")
    assert stored(site.open, "resent", 3, partition=2) == (key, b"two\nlines", headers)
    edit(browser, url, "3, edited", headers="c=d= spaced \nb=<hex 01>\nnew=<null>")
    assert stored(site.open, "resent", 4, partition=2) == (key, value, [headers[3], (b"b", b"\1"), (b"new", None)])

    browser.open(url)
    browser.click("[data-open=edit-message]")
    site.inspect("edit-message")


@pytest.mark.brokers("standalone")
def test_schemas_are_used_only_where_they_belong(site, work, own_console):
    def register(subject, schema):
        visitor.change("register-schema", subject=subject, format="AVRO", schema=json.dumps(schema))

    flags = ["--registry", free_address(), "--console-messages", "--console-mask", "cards:number,cards:holder_name"]
    console, address = own_console(*flags, services="console,registry")
    visitor, cli = Visitor(console), Cli("broker", address, str(work))
    visitor.shows("/schemas", "There are no subjects")
    register("totals-value", "long")
    register("cards-value", {"type": "record", "name": "Card", "fields": [{"name": "number", "type": "string"}]})
    for topic in ("totals", "cards"):
        visitor.change("create-topic", topic=topic)

    # The key and the value have the same bytes, but only the value's subject has schema 1.
    ambiguous = binary(struct.pack(">q", LONG))
    in_header = [{"key": "__value_schema_id", "value": binary(b"\0\0\0\0\1")}]
    produce(cli, "totals", {"key": ambiguous, "value": ambiguous}, {"value": binary(b"\2"), "headers": in_header})
    path = "/message?topic=totals&partition=0&offset=0"
    page = visitor.get(path)
    assert page.count("<pre>-8257</pre>") == 1 and "under the subject totals-key" in page
    assert f"<pre>{LONG}</pre>" in visitor.get(f"{path}&key-format=int64")
    assert visitor.get(f"{path}&key-format=registry").count("<pre>-8257</pre>") == 2

    # An edit uses the message's schema, and leaves the schema ID where it was.
    edit(site.browser, f"{visitor.origin}{path}&key-format=int64", "edited", key="7", value="3")
    assert stored(visitor, "totals", 2) == (struct.pack(">q", 7), b"\0\0\0\0\1\6", [])
    edit(site.browser, f"{visitor.origin}/message?topic=totals&partition=0&offset=1", "edited", value="3")
    assert stored(visitor, "totals", 3) == (None, b"\6", [(b"__value_schema_id", b"\0\0\0\0\1")])

    # A mask applies to the decoded value, and hides a value whose schema is unknown.
    payload = bytes([2 * len(SECRET)]) + SECRET.encode()
    produce(cli, "cards", {"value": binary(b"\0\0\0\0\2" + payload)}, {"value": binary(b"\0\0\0\0\x63" + payload)})
    lines = visitor.get("/messages/download?topic=cards&records=0-0.0-1").splitlines()
    assert [json.loads(line)["value"] for line in lines] == ['{"number":"[masked]"}', "[masked: cannot be parsed]"]

    # Protobuf is masked by the names in its file, and an edit keeps the message type.
    proto = 'syntax = "proto3"; message First { int32 n = 1; } message Holder { string holder_name = 1; }'
    visitor.change("register-schema", subject="holders", format="PROTOBUF", schema=proto)
    holder = {"value": '{"holder_name":"alice"}', "value-subject": "holders", "value-message": "Holder"}
    for topic in ("cards", "totals"):
        visitor.change("produce", topic=topic, **holder)
    masked = json.loads(visitor.get("/messages/download?topic=cards&records=0-2"))
    assert masked["value"] == '{"holder_name":"[masked]"}'
    url = f"{visitor.origin}/message?topic=totals&partition=0&offset=4"
    edit(site.browser, url, "edited", value='{"holder_name":"carol"}')
    assert stored(visitor, "totals", 5)[1] == stored(visitor, "totals", 4)[1].replace(b"alice", b"carol")

    for name, page in (("schemas", "/schemas"), ("schema", "/schema?subject=cards-value")):
        site.browser.open(visitor.origin + page)
        site.inspect(name)


def test_purge_deletes_only_the_confirmed_offsets(site):
    site.create("purged", 2)
    assert "already empty" in rejection(site.open, "purge-topic", 400, topic="purged")
    for partition in (0, 1):
        site.cli.run("produce", "purged", "--partition", partition, stdin=b"old\nold\n")
    site.open.get("/confirm", 400, {**site.open.plan("purge-topic", topic="purged"), "challenge": "other"})

    site.visit("/topic?name=purged")
    site.browser.click("[formaction*=purge-topic]")
    site.browser.wait_for("offsets 0 to 1", "#review")
    site.inspect("purge")
    site.cli.run("produce", "purged", stdin=b"new\n")
    site.browser.submit("#review form", challenge="purged")
    site.browser.wait_for("Purged topic purged.")
    assert site.cli.text("consume", "purged") == "new\n"

    planned = site.open.plan("purge-topic", topic="purged")
    site.cli.run("topics", "delete", "purged", "-y")
    site.create("purged", 2)
    assert "created again" in site.open.get("/confirm", 409, {**planned, "challenge": "purged"})


def test_purge_protects_internal_and_compacted_topics(site):
    reason = "is protected" if site.broker.is_tailwater else "is compacted"
    assert reason in rejection(site.open, "purge-topic", 400, topic="__consumer_offsets")
    site.open.change("create-topic", topic="latest", configs="cleanup.policy=compact")
    produce(site.cli, "latest", {"key": "k", "value": "v"})
    assert "is compacted" in rejection(site.open, "purge-topic", 400, topic="latest")

    site.open.change("set-config", topic="latest", key="cleanup.policy", value="compact,delete")
    site.open.shows("/topic?name=latest&tab=configs", "compact,delete")
    site.open.get("/confirm", 303, {**site.open.plan("purge-topic", topic="latest"), "challenge": "latest"})
    assert site.cli.text("consume", "latest") == ""


def test_read_only_console_rejects_changes(site):
    visitor = Visitor(site.start_console(site.broker.bootstrap, "--console-read-only"))
    position = {"topic": "orders", "partition": 0, "offset": 0, "to-topic": "orders", "group": "billing"}
    for kind in ("produce", "resend", "purge-topic", "delete-topic", "delete-group", "create-job", "enroll-site"):
        assert "read-only" in rejection(visitor, kind, 403, **position), kind
    form = {"csrf": field(visitor.get("/links"), "csrf"), "sql": "DROP MATERIALIZED VIEW totals"}
    assert "read-only" in visitor.get("/query", 403, form)

    assert '"odd"' in site.browser.open(f"{visitor.origin}/messages?topic=orders")
    text = site.browser.open(f"{visitor.origin}/topic?name=orders")
    assert "Read-only" in text and not any(button in text for button in ("Purge", "Delete", "Add partitions"))


def test_masked_fields_never_leave_the_console(site):
    site.create("payments", 1)
    card = json.dumps({"card": {"number": SECRET}, "shop": "lamps"})
    produce(
        site.cli,
        "payments",
        {"key": card, "value": card, "headers": [{"key": "card.number", "value": SECRET}]},
        {"key": "plain", "value": card[:-1]},
        {"key": binary(b"\xff" + SECRET.encode()), "value": binary(b"\xff" + SECRET.encode())},
    )
    visitor = Visitor(site.start_console(site.broker.bootstrap, "--console-mask", "pay*:card.number"))

    def leaks(text):
        return any(form in text for form in (SECRET, SECRET.encode().hex(), SECRET.encode().hex(" ")))

    def tail(console):
        with console.send("/messages/tail?topic=payments&cursor=0-0") as stream:
            return next(line for line in stream if b"lamps" in line).decode()

    # Each of these shows the secret in a console without masks.
    pages = [f"/message?topic=payments&partition=0&offset={offset}" for offset in range(3)]
    pages += ["/messages?topic=payments", "/messages/download?topic=payments&records=0-0.0-1.0-2"]
    for path in pages:
        assert leaks(site.open.get(path)) and not leaks(visitor.get(path)), path
    assert leaks(tail(site.open)) and not leaks(tail(visitor))
    text = site.browser.open(f"{visitor.origin}/messages?topic=payments")
    assert all(shown in text for shown in ('{"number":"[masked]"},"shop":"lamps"', "plain", "cannot be parsed"))

    # A filter does not reveal whether a guess is right.
    for match, guess in (("text", SECRET), ("regex", "41+-"), ("json", f"card.number={SECRET}")):
        path = "/messages?" + urlencode({"topic": "payments", "match": match, "filter": guess})
        assert "No message matches" not in site.open.get(path) and "No message matches" in visitor.get(path)

    # What cannot be masked is refused.
    for path in (
        "/messages?topic=payments&value-format=hex",
        "/messages?topic=payments&match=index&filter=card.number:4111",
        "/messages/tail?topic=payments&key-format=text",
        "/message?topic=payments&partition=0&offset=0&key-format=hex",
        "/messages/download?topic=payments&records=0-0&raw=true",
        "/topic?name=payments&tab=load&keys=sample",
    ):
        assert "has masked fields, so" in visitor.get(path, None), path
    form = {"csrf": field(visitor.get("/links"), "csrf"), "sql": "SELECT * FROM payments"}
    for fields in (form, {**form, "export": "csv"}):
        assert "runs no SQL" in visitor.get("/query", 403, fields)
    for kind in ("create-job", "set-job-policy", "create-connector", "edit-connector"):
        assert "masks fields" in rejection(visitor, kind, 403)

    position = {"topic": "payments", "partition": 0, "offset": 0}
    rejection(visitor, "edit-message", 403, **position, **{"to-topic": "payments"})
    rejection(visitor, "resend", 403, **position, **{"to-topic": "orders"})
    visitor.change("resend", **position, **{"to-topic": "payments"})
    assert stored(site.open, "payments", 3) == stored(site.open, "payments", 0)


def test_hot_keys_need_the_flag_for_messages(site, own_console):
    visitor = Visitor(own_console()[0])
    visitor.change("create-topic", topic="keyed")
    assert "Find hot keys" not in visitor.get("/topic?name=keyed&tab=load")
    assert "--console-messages" in visitor.get("/topic?name=keyed&tab=load&keys=sample")
