"""Transforms in jq, Go and Rust."""

import base64
import json
import os
import signal
import subprocess

import pytest

from system.analytics.jobs import orders
from system.analytics.processors import signal_workers
from system.harness.installation import CACHE
from system.services.schemas import caller, record

pytestmark = pytest.mark.brokers("standalone", "kafka")


def upload(path):
    return base64.b64encode(path.read_bytes()).decode()


@pytest.fixture(scope="module")
def guest():
    return upload(CACHE / "guests/guest.wasm")


@pytest.fixture(scope="module")
def templates(broker, cli):
    """The modules of new projects, by language."""
    environment = {
        **os.environ,
        "GOOS": "wasip1",
        "GOARCH": "wasm",
        "CARGO_TARGET_DIR": "target",
    }
    for language, build in {
        "go": "go build -o mask.wasm",
        "rust": "cargo build --release --target wasm32-unknown-unknown",
    }.items():
        cli.run("transforms", "init", broker.work / f"in-{language}", "--language", language)
        subprocess.run(build.split(), cwd=broker.work / f"in-{language}", env=environment, check=True)
    return {language: next((broker.work / f"in-{language}").rglob("*.wasm")) for language in ("go", "rust")}


def errors(broker, topic):
    return [dict(it.headers())["tailwater.dlq.error"].decode() for it in broker.consume(topic)]


def test_templates_run_without_a_cluster(cli, templates):
    # The larger records have 60 kB and 1 MB.
    values = [{"email": "a@example.com", "items": [{"id": 1, "name": "x"}] * count} for count in (0, 2500, 42_000)]
    masked = cli.text(
        "transforms",
        "test",
        templates["go"],
        stdin="\n".join(["no JSON", *map(json.dumps, values)]).encode(),
        status=1,
        says="line 1: .*invalid character",
    )
    results = [json.loads(json.loads(line)["value"]) for line in masked.splitlines()]
    assert results == [value | {"email": "***"} for value in values]
    given = {"key": "k" * 200, "value": None, "headers": [{"key": "h", "value": None}]}
    tagged = json.loads(
        cli.text(
            "transforms", "test", templates["rust"], "--records", "--env", "SOURCE=eu", stdin=json.dumps(given).encode()
        )
    )
    assert (tagged["key"], tagged["value"], tagged["headers"]) == (
        given["key"],
        None,
        [*given["headers"], {"key": "source", "value": "eu"}],
    )


def test_chain_is_exactly_once_through_kills_and_upgrades(broker, service, cli, transforms, templates):
    topic = broker.topic()
    first = transforms.create(topic=topic, module=upload(templates["rust"]))
    second = transforms.create(topic=first, jq="select(.value.id % 2 == 0) | .value |= .id")
    upgrades = [
        lambda flags=flags: cli.run("transforms", "alter", first, *flags)
        for flags in (["--wasm", templates["go"]], ["--jq", "."], ["--wasm", templates["rust"]])
    ]
    for step, disturb in enumerate([lambda: signal_workers(service, signal.SIGKILL), service.restart, *upgrades]):
        transforms.caught_up(first)
        broker.produce(topic, orders(step * 1000, (step + 1) * 1000))
        disturb()
    assert transforms.caught_up(first)["records_written"] == 5000
    assert list(map(int, transforms.values(second))) == list(range(0, 5000, 2))
    cli.run("transforms", "delete", first, "-y")
    broker.wait(
        "the state topic is gone",
        lambda: [it for it in broker.admin.list_topics(timeout=60).topics if first in it] == [first],
    )


def test_module_from_redpandas_sdk_routes_logs_and_uses_the_registry(broker, cli, transforms, guest):
    topic = broker.topic()
    broker.produce(
        topic,
        [
            ("route", "other"),
            ("register", "made-value"),
            ("escape", broker.bootstrap),
            ("sleep", None),
            ("log", "hello"),
        ],
    )
    name = transforms.create(name="first", topic=topic, module=guest, outputs=["first", "other"])
    assert transforms.values(name) == [b"other", b'"long" 1 true', b"false false false", None, b"hello"]
    assert [it.timestamp() for it in broker.consume("other")] == [broker.consume(topic)[0].timestamp()]
    log = cli.text("transforms", "logs", name)
    assert 0 < log.count("hello") < 1000 and "are dropped" in log


def test_guest_that_traps_loops_or_floods_loses_only_that_record(broker, cli, transforms, guest):
    topic, faults = (
        broker.topic(),
        {
            "panic": "panic: oops",
            "loop": "endless loop",
            "flood": "exceed 16 MiB",
            "allocate": "256 MiB",
            "route": "not one of",
        },
    )
    broker.produce(topic, [("ok", "1"), *((key, "oops") for key in faults), ("ok", "2")])
    name = transforms.create(topic=topic, module=guest)
    assert transforms.wait_for_state(name, "failed", "at offset 1")["records_written"] == 1
    cli.run("transforms", "alter", name, "--dead-letter-topic", "faults")
    assert transforms.values(name) == [b"1", b"2"]
    assert all(says in error for says, error in zip(faults.values(), errors(broker, "faults"), strict=True)), errors(
        broker, "faults"
    )


def test_jq_keeps_the_bytes_that_it_does_not_change(broker, service, transforms):
    topic = broker.topic()
    schema = caller(service.registry)("POST", f"/subjects/{topic}-value/versions", record("a")).ok()["id"]
    values = [
        b"\0" + schema.to_bytes(4) + b"\x0e",
        b"\xff\xfe",
        b'"quoted"',
        b"null",
        None,
        b'{"a":  1.10}',
        b"[" * 100_000 + b"]" * 100_000,
    ]
    broker.produce(topic, values)
    assert transforms.values(transforms.create(topic=topic, jq='.key = "k"')) == values
    assert transforms.values(
        transforms.create(topic=topic, jq="select(.value.a? == 7) | .value.b = $ENV.B", env=["B=x"])
    ) == [b'{"a":7,"b":"x"}']


def test_jq_deletes_below_null_and_alter_keeps_other_variables(broker, cli, transforms):
    name = transforms.create(
        topic=(topic := broker.topic()),
        jq="select(.offset | IN(0, 1, 2)) | del(.value.card.number, .value[$ENV.A])",
        env=["A=pin", "B=1"],
    )
    cli.run("transforms", "alter", name, "--env", "C=3=", "--env", "B=")
    assert transforms.request("GET", f"/{name}").ok()["spec"]["transform"]["env"] == ["A=pin", "C=3="]
    broker.produce(topic, [None, {"pin": 1, "id": 2}, {"card": {"number": 1}}, {}])
    assert (
        transforms.values(name) == [None, b'{"id":2}', b'{"card":{}}']
        and transforms.caught_up(name)["records_written"] == 3
    )
    broker.delete_topic(name)
    broker.topic(name=name, configs={"message.timestamp.before.max.ms": 60_000})
    transforms.wait(name, lambda it: "created again" in (it["warning"] or ""))
    transforms.wait_for_state(
        transforms.create(topic=topic, jq=".timestamp = 1", outputs=[name]), "failed", "does not accept the timestamp"
    )


def test_result_that_its_topic_would_reject_follows_the_error_policy(broker, transforms):
    topic, output = broker.topic(), broker.topic(configs={"max.message.bytes": 2000, "cleanup.policy": "compact"})
    broker.produce(topic, [("big", 5000), (None, 1), *((str(key), 1000) for key in range(20))])
    name = transforms.create(
        name=output, topic=topic, jq='.value |= "x" * .', on_error="dead-letter", dead_letter_topic="refused"
    )
    assert len(transforms.values(name)) == 20
    assert ["max.message.bytes" in it for it in errors(broker, "refused")] == [True, False]


@pytest.mark.parametrize(
    ("expression", "says"),
    [
        (".value", "must be a record"),
        ("halt", "halted"),
        ("def f: 1 + f; f", "stack"),
        ('"x" * 4000000000', "memory limit"),
        pytest.param("until(false; .)", "endless loop", marks=pytest.mark.slow),
    ],
)
def test_expression_fails_only_its_own_job(broker, transforms, expression, says):
    broker.produce(topic := broker.topic(), orders(1))
    transforms.wait_for_state(transforms.create(topic=topic, jq=expression), "failed", says)


def test_rejects_invalid_programs_and_cycles(broker, transforms, guest):
    topic = broker.topic()
    name = transforms.create(topic=topic, jq=".")
    for settings, says in [
        ({"jq": ".a | |"}, "column 6"),
        ({"jq": "env"}, "undefined"),
        ({}, "either"),
        ({"module": "AAAA"}, "not a WebAssembly"),
        ({"module": guest[:4000]}, "invalid module"),
        ({"module": "AGFzbQEAAAA="}, "exports `_start`"),
        ({"jq": ".", "outputs": [topic]}, "cycle"),
        ({"jq": ".", "outputs": ["_schemas"]}, "internal"),
        ({"jq": ".", "on_error": "dead-letter", "dead_letter_topic": topic}, "cycle"),
    ]:
        transforms.post(topic=name, **settings).rejected(40002, says)


def test_deleted_records_stop_the_job_until_the_loss_is_accepted(broker, cli, transforms):
    broker.produce(topic := broker.topic(), ["old"])
    cli.run("transforms", "pause", name := transforms.create(topic=topic, jq=".", start="latest"))
    broker.produce(topic, ["lost", "kept"])
    broker.delete_records(topic, 2)
    cli.run("transforms", "resume", name)
    transforms.wait_for_state(name, "failed", "offsets 1 to 1")
    cli.run("transforms", "resume", name, "--skip-deleted")
    assert transforms.values(name) == [b"kept"]
