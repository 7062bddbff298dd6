"""The audit log and the broker's log under hostile input. Kafka has no counterpart."""

import json
import os
import struct
from concurrent.futures import ThreadPoolExecutor

import pytest

from system.harness import protocol
from system.harness.cluster import TwoShardBroker
from system.harness.sasl import CREATE_ACLS, CREATE_TOPICS, METADATA, Connection, array, string
from system.harness.waiting import wait_until

PASSWORD, BEARER = "password-hunter2", "aGVhZGVy.Y2xhaW1z.aHVudGVyMg"
FLOOD = 10_001
OFFSET_COMMIT, FIND_COORDINATOR, DELETE_RECORDS, ALTER_CONFIGS, CREATE_PARTITIONS = 8, 10, 21, 33, 37
DELETE_GROUPS, INCREMENTAL_ALTER_CONFIGS, OFFSET_DELETE = 42, 44, 47
ELECT_LEADERS, ALTER_PARTITION_REASSIGNMENTS, UPDATE_FEATURES, UNREGISTER_BROKER, ADD_VOTER, REMOVE_VOTER = (
    43,
    45,
    57,
    64,
    80,
    81,
)


@pytest.fixture
def broker(request, deploy):
    """A broker with ACLs and an audit log, which is not running yet."""
    with deploy(request.node.name, TwoShardBroker) as broker:
        broker.node.shards = 1
        broker.node.flags += ["--audit-log", broker.work / "audit"]
        jwks = broker.work / "jwks.json"
        jwks.write_text('{"keys":[]}')
        settings = {
            "sasl.enabled.mechanisms": "SCRAM-SHA-256,PLAIN,OAUTHBEARER",
            "sasl.oauthbearer.jwks.endpoint.url": f"file://{jwks}",
            "sasl.oauthbearer.expected.audience": "kafka",
            "sasl.oauthbearer.expected.issuer": "https://idp",
        }
        yield broker.enable_acls().configure(settings)


def create_topic(name, timeout_ms):
    return array([string(name) + struct.pack(">ihii", 1, 1, 0, 0)]) + struct.pack(">i?", timeout_ms, False)


def fail_to_authenticate(sasl):
    with Connection(sasl) as connection:
        connection.handshake("X\nFORGED\x1b[2J")
    for acknowledge in (True, False):
        with Connection(sasl) as connection:
            connection.oauth(BEARER, acknowledge=acknowledge)
    for message in (f"bob\0{PASSWORD}", f"\0eve\0{PASSWORD}"):
        with Connection(sasl) as connection:
            connection.handshake("PLAIN")
            connection.send(message)


def change_topic_and_group(address):
    """Changes the configs, partitions and records of `orders`, and deletes an offset and a group."""
    topic, timeout = string("orders"), struct.pack(">i", 60_000)
    with Connection(address) as admin:
        admin.call(
            ALTER_CONFIGS, 1, array([b"\2" + topic + array([string("retention.bytes") + string("1000")])]) + b"\0"
        )
        admin.call(
            INCREMENTAL_ALTER_CONFIGS,
            0,
            array([b"\2" + topic + array([string("segment.ms") + b"\0" + string("600000")])]) + b"\0",
        )
        admin.call(CREATE_PARTITIONS, 1, array([topic + struct.pack(">ii", 7, -1)]) + timeout + b"\0")
        admin.call(DELETE_RECORDS, 1, array([topic + array([struct.pack(">iq", 0, -1)])]) + timeout)
        offsets = array([topic + array([struct.pack(">iq", partition, 0) + string("") for partition in (0, 1)])])
        commit = string("readers") + struct.pack(">i", -1) + string("") + offsets
        admin.call(FIND_COORDINATOR, 0, string("readers"))
        wait_until("the offsets are committed", lambda: admin.call(OFFSET_COMMIT, 5, commit).data.endswith(b"\0\0"))
        admin.call(OFFSET_DELETE, 0, string("readers") + array([topic + array([struct.pack(">i", 1)])]))
        admin.call(DELETE_GROUPS, 1, array([string("readers")]))


def change_replicas_and_quorum(address):
    """Reassigns a partition of `orders` and sets a feature level. Also sends the requests that change nothing on a
    standalone broker.
    """
    apis = protocol.definitions()
    connection = protocol.Connection(address, apis)
    common = {"timeout_ms": 60_000, "broker_id": 1, "voter_id": 1}
    for key, request in {
        ALTER_PARTITION_REASSIGNMENTS: {
            "topics": [{"name": "orders", "partitions": [{"partition_index": 0, "replicas": [1]}]}]
        },
        UPDATE_FEATURES: {"feature_updates": [{"feature": "group.version", "max_version_level": 1}]},
        ELECT_LEADERS: {"topic_partitions": [{"topic": "orders", "partitions": [0]}]},
        UNREGISTER_BROKER: {},
        ADD_VOTER: {},
        REMOVE_VOTER: {},
    }.items():
        connection.call(key, 0, {**common, **request})
    connection.close()


def administer(cli, sasl):
    """Floods the log with denials, then makes changes. Returns a delegation token's id and password."""
    cli.run("users", "add", "bob", stdin=f"{PASSWORD}\n".encode())
    with Connection(sasl) as bob, Connection(cli.address) as admin:
        bob.scram("bob", PASSWORD)
        _, _, token, token_password = bob.create_token()
        bob.call(METADATA, 1, array([string(f"denied-{n}") for n in range(FLOOD)]))
        admin.call(CREATE_TOPICS, 2, create_topic("hasty", timeout_ms=0))
        admin.call(METADATA, 1, array([string("automatic")]))
    with Connection(sasl) as connection:
        connection.scram(token, token_password, ",tokenauth=true")
    cli.run("topics", "create", "orders", "-c", "retention.ms=1234567")
    change_topic_and_group(cli.address)
    change_replicas_and_quorum(cli.address)
    cli.run("topics", "delete", "orders", "-y")
    cli.run("acls", "allow", "bob", "read", "topic:sales")
    cli.run("acls", "remove", "bob", "-y")
    cli.run("quotas", "set", "--user", "bob", "produce=1000000")
    cli.run("tokens", "expire", token, "-b", sasl, *login_options())
    cli.run("users", "remove", "bob", "-y")
    return token, token_password


def login_options():
    settings = [
        "security.protocol=SASL_PLAINTEXT",
        "sasl.mechanism=SCRAM-SHA-256",
        "sasl.username=bob",
        f"sasl.password={PASSWORD}",
    ]
    return [word for setting in settings for word in ("-X", setting)]


def check_changes(report, lines, token):
    changes = [line for line in lines if line.get("message") == "change"]
    acl = {"principal": "User:bob", "operation": "READ", "permission": "ALLOW", "pattern_type": "LITERAL", "host": "*"}
    for api, activity, name, data in [
        ("CreateTopics", "Create", "hasty", {"partitions": 1}),
        ("Metadata", "Create", "automatic", {"auto_created": True}),
        ("CreateTopics", "Update", "orders", {"key": "retention.ms", "value": "1234567"}),
        ("AlterConfigs", "Update", "orders", {"operation": "DELETE_ALL"}),
        ("AlterConfigs", "Update", "orders", {"key": "retention.bytes", "value": "1000"}),
        ("IncrementalAlterConfigs", "Update", "orders", {"operation": "SET", "key": "segment.ms", "value": "600000"}),
        ("CreatePartitions", "Update", "orders", {"partitions": 7}),
        ("DeleteRecords", "Delete", "orders", {"partition": 0, "low_watermark": 0}),
        ("OffsetDelete", "Delete", "readers", {"topic": "orders", "partition": 1}),
        ("DeleteGroups", "Delete", "readers", {}),
        ("AlterPartitionReassignments", "Update", "orders", {"partition": 0, "replicas": [1]}),
        ("UpdateFeatures", "Update", "kafka-cluster", {"feature": "group.version", "level": 1}),
        ("DeleteTopics", "Delete", "orders", {}),
        ("CreateAcls", "Create", "sales", acl),
        ("DeleteAcls", "Delete", "sales", acl),
        ("AlterClientQuotas", "Update", "user=bob", {"key": "producer_byte_rate", "value": 1e6}),
        ("AlterUserScramCredentials", "Update", "bob", {"mechanism": "SCRAM-SHA-256", "iterations": 8192}),
        ("AlterUserScramCredentials", "Delete", "bob", {"mechanism": "SCRAM-SHA-256"}),
        ("CreateDelegationToken", "Create", token, {"owner": "User:bob"}),
        ("ExpireDelegationToken", "Update", token, {}),
    ]:
        found = [
            line["resources"][0]
            for line in changes
            if (line["api"]["operation"], line["activity_name"]) == (api, activity)
        ]
        passed = any(of["name"] == name and data.items() <= of["data"].items() for of in found)
        report(f"audit: {api} records its change ({activity})", passed, str(found))
    unchanged = {"ElectLeaders", "UnregisterBroker", "AddRaftVoter", "RemoveRaftVoter"}
    found = [line for line in changes if line["api"]["operation"] in unchanged]
    report("audit: a rejected election or membership change is not recorded as a change", not found, str(found))


def check_events(report, lines, token):
    def count(**fields):
        return sum(line["count"] for line in lines if fields.items() <= line.items())

    denied, dropped = count(message="denial"), count(message="dropped", status_detail="denial")
    report(
        "audit: denials over the limit are counted", dropped > 0 and denied + dropped == FLOOD, f"{denied} + {dropped}"
    )
    failed = count(status="Failure", auth_protocol="OAUTHBEARER")
    report("audit: each failed OAuth authentication is recorded once", failed == 2, str(failed))
    by_token = count(status="Success", user={"name": "bob", "credential_uid": token})
    report("audit: authentication by delegation token names the owner", by_token == 1, str(by_token))


def test_stalled_sink(report, broker):
    """The audit log is a pipe that has no reader until its queue is full."""
    os.mkfifo(broker.work / "audit")
    cli = broker.start().cli
    cli.run("users", "add", "bob", stdin=b"secret\n")
    with ThreadPoolExecutor() as threads:
        try:
            with Connection(broker.bootstrap) as admin, Connection(broker.sasl_bootstrap) as bob:
                acls = [
                    b"\2" + string(f"t{n}") + b"\3" + string("User:bob") + string("*") + b"\3\3" for n in range(1500)
                ]
                admin.call(CREATE_ACLS, 1, array(acls))
                waiting = threads.submit(admin.call, CREATE_TOPICS, 2, create_topic("late", 60_000))
                served = bob.scram("bob", "secret") == 0 and "late" not in cli.text("topics", "list")
                report("audit: a stalled sink delays only administrative requests", served and not waiting.done(), "")
                written = threads.submit((broker.work / "audit").read_text)
                waiting.result()
        finally:
            # The reader of the pipe finishes only when the broker has closed it.
            broker.node.stop()
        apis = [
            line["api"]["operation"]
            for line in map(json.loads, written.result().splitlines())
            if line.get("message") == "change"
        ]
        report(
            "audit: a stalled sink loses no change",
            (apis.count("CreateAcls"), apis.count("CreateTopics")) == (1500, 1),
            str(len(apis)),
        )


def test_logs_record_changes_and_failures(report, broker):
    broker.start()
    fail_to_authenticate(broker.sasl_bootstrap)
    token, token_password = administer(broker.cli, broker.sasl_bootstrap)
    broker.node.stop()

    audit = (broker.work / "audit").read_text()
    logged = broker.node.log.read_text()
    lines = [json.loads(line) for line in audit.splitlines()]
    check_changes(report, lines, token)
    check_events(report, lines, token)
    report("log: a mechanism's name cannot forge a line", "X\\nFORGED" in logged and "\x1b" not in logged, logged[:600])
    report("log: every failed authentication is counted", "\nauthentications_failure 5\n" in logged, logged[-600:])
    leaked = [secret for secret in (PASSWORD, token_password, *BEARER.split(".")) if secret in audit + logged]
    report("neither log contains a secret", not leaked, str(leaked))
