"""Kafka's and rpk's spellings, configs, ACLs, transactions and `apply`."""

import contextlib
import json
import subprocess
import time

import pytest

from system import ROOT
from system.commands.marks import also_on_kafka_if_slow
from system.harness.batches import batch
from system.harness.protocol import Connection, definitions
from system.harness.waiting import wait_until

EXAMPLE = ROOT / "examples" / "cluster.yaml"
PRODUCE, FIND_COORDINATOR, INIT_PRODUCER_ID, ADD_PARTITIONS_TO_TXN = 0, 10, 22, 24

pytestmark = also_on_kafka_if_slow


def succeeds(cli, *words):
    process = cli.start(*words)
    process.communicate()
    return process.returncode == 0


def wait_for_topic(cli, topic):
    wait_until(f"{topic} is online", lambda: succeeds(cli, "consume", topic))


@pytest.fixture
def acl_broker(request, target):
    """A broker with an authorizer. Kafka already has one."""
    if target.is_tailwater:
        return request.getfixturevalue("own_broker").enable_acls().start()
    return target


def apply(cli, text, *words, **options):
    return cli.text("apply", "-f", "-", *words, stdin=text.encode(), **options)


def values(cli, *words):
    return {row["config"]: (row["value"], row["source"]) for row in cli.rows("configs", "describe", *words)}


def test_spellings(cli):
    """Kafka's and rpk's invocations work, and each change is confirmed."""
    run = lambda line, **options: cli.text(*line.split(), **options)
    run(
        f"topics --bootstrap-server {cli.address} --create --topic s --partitions 1 --replication-factor 1",
        says="created topic s with 1 partition",
    )
    wait_for_topic(cli, "s")
    run("topic create s --if-not-exists", says="already exists")
    run(
        "topic alter-config s --set retention.ms=7200000 --dry-run",
        says="nothing was changed: would have changed topic s",
    )
    run("topic alter-config s --set retention.ms=7200000 -y", says="^changed topic s: set retention.ms=7200000")
    run("topics alter s --retention-ms -1", says="^changed topic s: set retention.ms=-1")
    run("topic produce s", stdin=b"a\nb\nc\n")
    assert run("consume --topic s --from-beginning --follow --max-messages 2 --group spelled") == "a\nb\n"
    for flags in ("--brokers ", "-X brokers="):
        run(f"{flags}127.0.0.1:1 topic list", status=3)
    assert json.loads(run("--format json cluster info"))
    run("-b 127.0.0.1:1 check lag", status=3)
    [row] = cli.rows("group", "--describe", "--group", "spelled")
    assert (row["state"], row["committed_offset"], row["log_end_offset"], row["lag"], row["client"]) == (
        "Empty",
        2,
        3,
        1,
        None,
    ), row
    assert row in cli.rows("groups", "describe", "--all-groups")
    assert [row] == cli.rows("groups", "--describe", "--group", "spelled", "--offsets")
    [state] = cli.rows("groups", "--describe", "--group", "spelled", "--state")
    assert (state["group"], state["state"], state["members"]) == ("spelled", "Empty", 0), state
    for flag, lag in (("--shift-by -1", 2), ("--to-latest", 0), ("--to-datetime 2020-01-01T00:00:00.000", 3)):
        run(
            f"groups --reset-offsets --group spelled --all-topics {flag} --execute",
            says="reset the offsets of group spelled in 1 partition",
        )
        assert [row["lag"] for row in cli.rows("groups", "lag") if row["group"] == "spelled"] == [lag], flag
    run("consume s --jq .value|nothing", status=2, says="column 8: undefined filter")
    run("topic trim-prefix s --offset 1 --no-confirm", says="deleted the records of s-0 before offset 1")
    run("topics --alter --topic s --partitions 2", says="partition count of topic s to 2")
    run("group delete spelled -y", says="deleted group spelled")
    run("topics --delete --topic s -y", says="deleted topic s")
    if cli.name == "Tailwater":
        run("latency PRODUCE", says="requests? since startup")
        idle = cli.start("produce", "connected", "-X", "client.id=connected", stdin=subprocess.PIPE)
        principals = lambda: [row["principal"] for row in cli.rows("connections") if row["client"] == "connected"]
        wait_until("the connection has a principal", lambda: "User:ANONYMOUS" in principals())
        idle.communicate(b"")


def test_serve_spellings(cli):
    assert cli.text("serve", "--generate-config") == cli.text("config", "--example")
    cli.run("serve", "--seed-nodes", "h1:9093", status=2, says="--voters 1@h1:9093")


def test_several_topics(cli):
    cli.run("topic", "create", "m1", "m2", says="created topic m1\ncreated topic m2")
    rows = cli.rows(
        "topic",
        "create",
        "m1",
        "m3",
        status=1,
        says=r"created topic m3\n.*failed to create 1 of 2 topics \(m1\).*ALREADY_EXISTS",
    )
    assert rows == [{"name": "m3", "changed": True}], rows
    assert cli.text("topic", "create", "m1", "--format", "json", status=1) == ""
    wait_for_topic(cli, "m3")
    cli.run("topic", "delete", "m1", "none", "-y", status=1, says="UNKNOWN_TOPIC")
    cli.run("topic", "delete", "m1", "m2", "m3", "-y", says="deleted topic m1\ndeleted topic m2\ndeleted topic m3")


def test_console_properties(cli):
    run = lambda line, **options: cli.text(*line.split(), **options)
    run("topic create keyed -p 1 -c message.timestamp.type=LogAppendTime")
    wait_for_topic(cli, "keyed")
    run("produce --topic keyed --property parse.key=true --reader-property key.separator=: -H h=1", stdin=b"a:b:c\n")
    run("produce keyed --property parse.key=true", stdin=b"k\tv\nno key\n", status=1, says="line 2.*key.separator")
    run("produce keyed --null")
    assert run("consume --topic keyed --property print.key=true") == "a\tb:c\nk\tv\nnull\tnull\n"
    fields = " ".join(
        f"--formatter-property print.{field}=true" for field in ("key", "headers", "offset", "partition", "timestamp")
    )
    timestamp = run("consume keyed -n 1 -f %T")
    assert (
        run(f"consume keyed -n 1 {fields} --property key.separator=|")
        == f"LogAppendTime:{timestamp}|Partition:0|Offset:0|h:1|a|b:c\n"
    )
    run("consume keyed --property no=1", status=2, says="`no`.*print.key")
    run("produce keyed --property no=1", status=2, says="`no`.*parse.key")
    run("topic delete keyed -y")


def test_broker_configs(cli):
    key, broker = "message.max.bytes", ["--broker", cli.rows("info")[0]["broker"]]
    shows = lambda *expected: wait_until(
        f"{key} is {expected}", lambda: values(cli, key, *broker)[key][-len(expected) :] == expected
    )
    cli.run("configs", "set", f"{key}=3000000", "--dry-run", says="nothing was changed")
    shows("default")
    cli.run("configs", "set", f"{key}=2000000", says=f"changed the cluster default: set {key}=2000000")
    shows("2000000", "cluster-default")
    assert values(cli)[key] == ("2000000", "cluster-default")
    cli.run(
        "configs",
        "--alter",
        "--entity-type",
        "brokers",
        "--entity-name",
        broker[1],
        "--add-config",
        f"{key}=1500000",
        says="changed broker",
    )
    shows("1500000", "broker")
    cli.run("configs", "unset", key, *broker, says=f"unset {key}")
    cli.run("cluster", "config", "unset", key)
    shows("default")
    cli.run("configs", "set", f"{key}=many", status=1, says="INVALID")
    cli.run("configs", "set", "node.id=5", *broker, status=1, says="dynamically")
    # Kafka stores a topic's key like any other key that it does not know.
    if cli.name == "Kafka":
        cli.run("configs", "set", "retention.ms=1000", says="`retention.ms` is not a broker configuration")
        cli.run("configs", "unset", "retention.ms")
    else:
        cli.run("configs", "set", "retention.ms=1000", status=1, says="dynamically.*\n.*needs --topic")
    cli.run("configs", "describe", "--broker", 99, status=1, says="no running broker 99")
    cli.run("configs", "describe", "no.such.key", status=1, says="no configuration `no.such.key`")


def call_until_accepted(connection, key, version, request, error=lambda response: response["error_code"]):
    def attempt():
        response = connection.call(key, version, request)
        return not error(response) and response

    return wait_until(f"request {key} is accepted", attempt)


def begin_transaction(cli, name, is_registered=True, age_ms=5000):
    """Writes one transactional record to txn-0. Without `is_registered`, the coordinator does not learn of it."""
    with contextlib.closing(Connection(cli.address, definitions())) as connection:
        call_until_accepted(connection, FIND_COORDINATOR, 1, {"key": name, "key_type": 1})
        found = call_until_accepted(
            connection, INIT_PRODUCER_ID, 1, {"transactional_id": name, "transaction_timeout_ms": 600_000}
        )
        producer = {"producer_id": found["producer_id"], "producer_epoch": found["producer_epoch"]}
        if is_registered:
            request = {
                f"v3_and_below_{key}": value
                for key, value in {
                    "transactional_id": name,
                    **producer,
                    "topics": [{"name": "txn", "partitions": [0]}],
                }.items()
            }
            error = lambda response: response["results_by_topic_v3_and_below"][0]["results_by_partition"][0][
                "partition_error_code"
            ]
            call_until_accepted(connection, ADD_PARTITIONS_TO_TXN, 1, request, error)
        records = batch(
            [name.encode()], int(time.time() * 1000) - age_ms, attributes=0x10, producer=(*producer.values(), 0)
        )
        request = {
            "transactional_id": name,
            "acks": -1,
            "timeout_ms": 30_000,
            "topic_data": [{"name": "txn", "partition_data": [{"index": 0, "records": records}]}],
        }
        result = lambda response: response["responses"][0]["partition_responses"][0]
        return result(
            call_until_accepted(connection, PRODUCE, 7, request, lambda response: result(response)["error_code"])
        )["base_offset"]


def test_transactions(cli):
    cli.run("topics", "create", "txn", "-p", 1)
    wait_for_topic(cli, "txn")
    find = ["transactions", "find-hanging", "--topic", "txn", "--older-than", "0s"]
    at = lambda offset: ["transactions", "abort", "--topic", "txn", "--partition", 0, "--start-offset", offset]

    def unblocks(word, *abort, says):
        cli.run("produce", "txn", word)
        cli.run(*abort, says="--execute")
        for command in (["consume"], ["consume", "--tail", 1], ["topics", "export"]):
            assert word not in cli.text(*command, "txn", says="open transactions hide the records of txn-0 from offset")
        cli.run(*abort, "-y", says=says)
        wait_until("read_committed consumers advance", lambda: word in cli.text("consume", "txn"))

    offset = begin_transaction(cli, "slow")
    ongoing = wait_until("the coordinators have loaded", lambda: cli.rows("transactions", "list", "--state", "ongoing"))
    assert [row["transactional_id"] for row in ongoing] == ["slow"], ongoing
    [row] = cli.rows("transactions", "describe", "slow")
    assert (row["state"], row["partitions"], row["timeout_ms"]) == ("Ongoing", ["txn-0"], 600_000), row
    assert cli.rows(*find, says="no hanging") == []
    cli.run(*at(offset), "-y", status=1, says="not hanging.*transactions abort slow")
    cli.run(*at(offset + 1), "-y", status=1, says="no open transaction")
    unblocks("first", "transactions", "abort", "slow", says="fenced the producer of slow")
    cli.run("transactions", "abort", "slow", "-y", status=1, says="no ongoing transaction")
    cli.run("transactions", "describe", "unknown", status=1, says="TRANSACTIONAL_ID_NOT_FOUND")
    unblocks("second", *at(begin_transaction(cli, "forced")), "--force", says="aborted the transaction")
    # Only Kafka can be made to accept a write outside a transaction.
    if cli.name == "Kafka":
        cli.run("configs", "set", "transaction.partition.verification.enable=false")
        offset = begin_transaction(cli, "hanging", is_registered=False)
        old = begin_transaction(cli, "old", is_registered=False, age_ms=3_600_000)
        cli.run("configs", "unset", "transaction.partition.verification.enable")
        cli.run(*at(old), "-y", says="aborted the transaction")
        assert cli.rows("transactions", "find-hanging") == [], "it is too recent"
        [row] = cli.rows(*find, status=1, says=f"found 1 hanging transaction.*--start-offset {offset}")
        cli.run(*at(offset), "-y", status=1, says="may not be hanging.*--force")
        unblocks("third", *at(row["start_offset"]), "--force", says="aborted the transaction")
        assert cli.rows(*find) == []
    assert set(cli.text("consume", "txn").split()) <= {"first", "second", "third"}


def test_acls(acl_broker):
    cli = acl_broker.cli

    def lists(*expected):
        found = lambda: {
            f"{row['operation']} {row['resource']}" for row in cli.rows("acl", "list", "--principal", "ann")
        }
        wait_until(f"ann has {expected}", lambda: found() == set(expected))

    cli.run(
        "acls", "allow", "ann", "read,write,DescribeConfigs", "topic:a", says="added ACL: allow User:ann read topic:a"
    )
    cli.run(
        *"acls --add --allow-principal User:ann --consumer --topic b --group g --resource-pattern-type prefixed".split()
    )
    prefixed = ["read topic:b*", "describe topic:b*", "read group:g*"]
    lists("read topic:a", "write topic:a", "describe_configs topic:a", *prefixed)
    cli.run("acls", "remove", "ann", "write", "topic:a", "-y", says="^removed ACL: allow User:ann write topic:a\n$")
    cli.run("acls", "remove", "ann", "--operation", "describe-configs", "-y")
    cli.run(*"acls --remove --allow-principal User:ann --operation Read --topic a -y".split())
    lists(*prefixed)
    cli.run("acls", "remove", "ann", "delete", "-y", status=1, says="no matching ACLs")
    cli.run("acls", "remove", "ann", "topic", "-y", status=2, says="unknown operation")
    cli.run("acls", "remove", "ann", "-y")
    lists()


def test_apply_file(acl_broker):
    """This deletes all other topics of the broker."""
    cli = acl_broker.cli
    example = ["apply", "-f", EXAMPLE]
    assert "+ topic shop.orders\n    partitions: 6\n" in cli.text(
        *example, "--diff", status=4, says="9 changes to apply"
    )
    assert "shop.orders" not in cli.text("topics", "list")
    cli.run(*example, says="applied: create topic shop.orders(?s:.*)applied 9 changes")
    assert cli.rows(*example, "--diff", says="matches") == []

    # Nothing is applied unless everything is valid.
    valid = "topics:\n  valid: {}\n"
    for text, status, says in (
        ("  a:\n    partition: 1\n", 2, "unknown field `partition`.*line 4"),
        ("  a:\n    configs:\n      segment.ms: 600000\n      no.such: 1\n", 1, "stdin:6: .*INVALID_CONFIG"),
        ("  a:\n    replication_factor: 3\n", 1, "stdin:3: .*INVALID_REPLICATION_FACTOR"),
        (
            "  shop.orders:\n    partitions: 5\n    replication_factor: 2\n",
            1,
            "stdin:4: .*cannot be removed.*\n.*stdin:5: .*rebalance",
        ),
        ("  shop.orders:\n    configs: {retention.ms: 1000}\n", 1, "stdin:4: .*lower retention.*--allow-destructive"),
        ("  shop.orders:\n    configs: {cleanup.policy: compact}\n", 1, "the cleanup policy `compact`"),
        ("  __consumer_offsets: {}\n", 2, "stdin:3: .*internal"),
        ("brokers:\n  default:\n    log.retention.ms: 1000\n", 1, "stdin:5: .*lower retention"),
        ("brokers:\n  default:\n    log.retension.ms: 1000\n", 1, "stdin:5: unknown broker configuration"),
        ("brokers:\n  99: {}\n", 1, "stdin:4: broker 99 is not running"),
        (
            "brokers:\n  1:\n    listener.name.a.ssl.key.password: hunter2\n",
            2,
            "^(?!(?s:.*)hunter2)(?s:.*)stdin:5: .*is a secret",
        ),
        ("acls:\n- {principal: a, resource: cluster, allow: [fly]}\n", 2, "stdin:4: unknown operation"),
        ("acls:\n- {principal: a, resource: 'group:g', allow: [write]}\n", 1, "no such operation"),
        ("quotas:\n- {user: a, limits: {connections: 5}}\n", 1, "stdin:4: .*INVALID_REQUEST"),
    ):
        apply(cli, valid + text, status=status, says=says)
    apply(cli, "", "--prune", status=2)
    assert "valid" not in [row["topic"] for row in cli.rows("topics", "list")]

    # An export matches its cluster, also with values that brokers normalize and names that need escaping.
    odd = """
topics:
  _schemas: {partitions: 1, configs: {cleanup.policy: compact}}
  shop.orders: {partitions: 7, configs: {min.cleanable.dirty.ratio: 0.50, retention.ms: -1}}
brokers: {1: {log.retention.ms: 864000000}}
acls: [{principal: odd, resource: 'group:a*', pattern: literal, host: 10.0.0.1, deny: [read]}]
quotas: [{user: =default, client_id: default, limits: {request: 12.5}}]
"""
    apply(cli, odd, says="^(?!(?s:.*)warning)(?s:.*)applied 6 changes")
    cli.environment["SECRET"] = "hunter2"
    secret = "listener.name.sasl_plaintext.ssl.key.password"
    # Tailwater has no dynamic secrets.
    has_secret = cli.name == "Kafka"
    cli.run(
        "configs", "set", "--broker", 1, f"{secret}=env:SECRET", status=0 if has_secret else 1, says="^(?!.*hunter2)"
    )
    cli.run("configs", "set", "leader.replication.throttled.rate=1000000000")
    wait_until("the throttle is set", lambda: "leader.replication.throttled.rate" in values(cli))
    exported = cli.text(
        "apply",
        "export",
        says="^warning: schemas are not exported.*\n" + (f"omitted the secret {secret}" if has_secret else "$"),
    )
    assert not any(
        word in exported for word in ("hunter2", "password", "throttled", "__consumer", "retention.hours")
    ), exported
    assert apply(cli, exported, "--prune", says="matches") == ""
    assert apply(cli, json.dumps(cli.rows("apply", "export")), "--prune", says="matches") == ""

    cli.run("consume", "_schemas", "-G", "creates-the-offsets-topic")
    cli.run(*example, "--prune", status=1, says="partitions cannot be removed")
    smaller = "topics: {shop.orders: {}}\nbrokers: {}\nacls: []\nquotas: []\n"
    assert apply(cli, smaller, says="matches") == ""
    apply(cli, smaller, "--prune", status=1, says="delete topic shop.customers: .*--allow-destructive(?s:.*)delete ACL")
    apply(cli, smaller, "--prune", "--allow-destructive")
    left = {row["topic"] for row in cli.rows("topics", "list", "--internal")} - {"__transaction_state"}
    assert left == {"shop.orders", "_schemas", "__consumer_offsets"}, left
    assert (
        cli.rows("acls", "list")
        == cli.rows("quotas", "list")
        == cli.rows("topics", "describe", "shop.orders", "--configs")
        == []
    )
    assert not has_secret or values(cli, "--broker", 1)[secret][0] == "(sensitive)"
    assert "leader.replication.throttled.rate" in values(cli)


def test_apply_as_user(acl_broker):
    """A user without super user rights cannot lock themselves out, and learns what a failed run has applied."""
    cli = acl_broker.cli
    cli.run("users", "add", "ci", stdin=b"secret\n", says="saved the credentials of user ci")
    sasl = [
        "security.protocol=SASL_PLAINTEXT",
        "sasl.mechanism=SCRAM-SHA-256",
        "sasl.username=ci",
        "sasl.password=env:SECRET",
    ]
    user = ["-b", acl_broker.sasl_bootstrap, *(word for setting in sasl for word in ("-X", setting))]
    cli.environment["SECRET"] = "secret"
    own = "acls:\n- {principal: ci, resource: 'topic:ci.*', allow: [create, describe, describe_configs]}\n"
    admin = "- {principal: ci, resource: cluster, allow: [alter]}\n"
    apply(cli, own + admin, status=1, says="may lock out User:ANONYMOUS")
    apply(cli, "topics: {ci.old: {}}\n" + own + admin, "--allow-lockout")
    apply(cli, own, "--prune", "--allow-destructive", *user, status=1, says="may lock out User:ci")
    apply(cli, "topics: {other: {}}", *user, status=1, says="nothing was changed(?s:.*)TOPIC_AUTHORIZATION_FAILED")
    apply(cli, "topics: {other: {}}", "--diff", *user, status=4, says="may not make or validate 1 change")
    # Deletions cannot be validated, and the user may not delete topics.
    text = "topics: {ci.new: {}}\n" + own + admin + "- {principal: late, resource: 'topic:x', allow: [read]}\n"
    report = "applied: create topic ci.new\nfailed: delete topic ci.old\nnot applied: create ACL allow User:late.*\n.*1 of 3 changes.*TOPIC_AUTH"
    apply(cli, text, "--prune", "--allow-destructive", *user, status=1, says=report)
    assert cli.rows("acls", "list", "--principal", "late") == []
