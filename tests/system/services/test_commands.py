"""Schemas in the command line and the console."""

import json
import re
from unittest import mock

import pytest

from system.harness.deployment import unique
from system.harness.web import local_url, request
from system.services.schemas import record


@pytest.fixture
def cli(stack):
    stack.cli.environment["TAILWATER_REGISTRY_URL"] = stack.registry
    return stack.cli


def schema_file(stack, *fields, name="Order"):
    path = stack.broker.work / f"{unique('schema')}.avsc"
    path.write_text(record(*fields, name=name)["schema"])
    return path


def test_commands_manage_and_use_schemas(stack, cli):
    topic = stack.topic()
    subject = f"{topic}-value"
    cli.run("produce", topic, "{}", "--schema", status=1, says="schemas list")
    [first] = cli.rows("schemas", "register", subject, schema_file(stack, "a"))
    assert "/fields/1" in cli.text(
        "schemas", "check", subject, schema_file(stack, "a", "b"), status=1, says="not compatible"
    )
    cli.run(
        "schemas",
        "register",
        subject,
        schema_file(stack, "a", "a"),
        "--compatibility",
        "none",
        status=1,
        says="as AVRO",
    )
    cli.run("schemas", "check", subject, schema_file(stack, "b"), status=1)
    cli.run("schemas", "check", subject, schema_file(stack, "a", "b?"), says="is compatible")
    cli.run("schemas", "check", "misspelled", schema_file(stack, "a"), says="no versions")
    cli.run("schemas", "register", subject, schema_file(stack, "a", "b"), "--compatibility", "forward")
    assert [each["version"] for each in cli.rows("schemas", "list", subject)] == [1, 2]
    assert json.loads(cli.text("schemas", "get", subject, "--version", 1)) == json.loads(record("a")["schema"])
    cli.run("produce", topic, f"--schema={first['id']}", '{"a":1}')
    cli.run(
        "produce",
        topic,
        "--schema",
        stdin=b'{"a":2,"b":3}\n{"a":4}\n',
        status=1,
        says="after producing 1 record.*does not match",
    )
    assert cli.text("consume", topic) == '{"a":1}\n{"a":2,"b":3}\n'
    assert cli.text("consume", topic, "--jq", ".value.a") == "1\n2\n"
    raw = b"\0" + first["id"].to_bytes(4, "big") + b"\2\n"
    assert cli.run("consume", topic, "-n", 1, "--decode", "never") == raw
    assert cli.run("consume", topic, "-n", 1, "--registry-url", local_url(), says="cannot reach") == raw
    assert json.loads(cli.run("consume", topic, "-n", 1, "--format", "jsonl"))["value"] != '{"a":1}'
    cli.run("schemas", "list", "--registry-url", local_url(), status=3, says="--services registry")

    page = lambda path: re.sub("</?span[^>]*>", "", request("GET", stack.console + path).body.decode())
    assert subject in page(f"/schemas?subjects.q={subject}")
    assert re.search(r"<ins>\+ +&quot;name&quot;: &quot;b&quot;", page(f"/schema?subject={subject}"))
    assert "{&quot;a&quot;:2,&quot;b&quot;:3}" in page(f"/messages?topic={topic}")

    cli.run("schemas", "delete", subject, says="deleted 2 versions")
    assert subject not in cli.text("schemas", "list")


def test_apply_registers_schemas_after_their_references(stack, cli):
    cli.run("schemas", "register", unique("to-prune"), schema_file(stack, "a"))
    user, target, file = unique("a"), unique("z"), stack.broker.work / "schemas.yaml"

    def write(*fields):
        referring = {
            "type": "avro",
            "schema": '["null","Target"]',
            "references": [{"name": "Target", "subject": target}],
        }
        referenced = {"file": schema_file(stack, *fields, name="Target").name, "compatibility": "FULL"}
        file.write_text(json.dumps({"schemas": {user: referring, target: referenced}}, indent=1))

    write("a")
    assert f"+ subject {user}" in cli.text("apply", "-f", file, "--diff", status=4)
    cli.run("apply", "-f", file, says="applied 3 changes")
    cli.run("apply", "-f", file, says="nothing was changed")
    write("b")
    cli.run("apply", "-f", file, status=1, says=r"schemas.yaml:\d+: incompatible")
    write("a", "b?")
    cli.run("apply", "-f", file, says="applied 2 changes")
    assert cli.rows("schemas", "get", user)[0]["references"][0]["version"] == 2
    cli.run("apply", "-f", file, "--prune", status=1, says="--allow-destructive")
    outer = {"type": "avro", "schema": '"int"', "references": [{"name": "User", "subject": user}]}
    pruned = cli.text(
        "apply",
        "-f",
        "-",
        "--prune",
        "--diff",
        "--allow-destructive",
        stdin=json.dumps({"schemas": {"outer": outer}}).encode(),
        status=4,
    )
    assert "- subject" in pruned and target not in pruned and user not in pruned, pruned
    exported = cli.run("apply", "export")
    assert target.encode() in exported
    cli.run("apply", "-f", "-", stdin=exported, says="nothing was changed")
    with mock.patch.dict(cli.environment, TAILWATER_REGISTRY_URL=""):
        assert target not in cli.text("apply", "export", says="schemas are not exported")
