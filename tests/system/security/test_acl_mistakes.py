"""ACLs that would match nothing are rejected, and denied requests are logged."""

import pytest

from system.differential.security import ALLOW, DENY, PREFIXED, WRITE, entry
from system.harness.sasl import METADATA, Connection, array, string

INIT_PRODUCER_ID, LIST_GROUPS, CREATE_ACLS = 22, 16, 30
GROUP, INVALID_REQUEST = 3, 42


@pytest.fixture(scope="module")
def broker(unstarted_broker):
    return unstarted_broker.enable_acls().start()


def create(broker, acl):
    [result] = broker.node.call(CREATE_ACLS, 2, {"creations": [acl]})["results"]
    return result["error_code"], result["error_message"]


def test_command_line_names_the_mistake(broker):
    flags = ["add", "--deny-principal", "slip"]
    for words, cause in [
        ([*flags, "--topic", "shop-*"], "is not a wildcard"),
        ([*flags, "--group", "shop-*"], "is not a wildcard"),
        ([*flags, "--topic", "shop-*", "--resource-pattern-type", "literal"], "is not a wildcard"),
        ([*flags, "--group", "*", "--resource-pattern-type", "prefixed"], "must not end with"),
        (["deny", "user:slip", "read", "topic:a"], "exactly that case"),
        (["deny", "slip ", "read", "topic:a"], "ends with a space"),
        (["allow", "slip", "read", "group:a "], "ends with a space"),
        (["deny", "slip", "read", "topic:a\u200b"], r"u\{200b\}"),
        (["deny", "slip", "read", "topic:*-archive"], "no Kafka topic"),
        (["deny", "slip", "read", "topic:a", "--host", "10.0.0.0/8"], "IP address"),
        (["deny", "slip", "read,write", "group:a"], "no such operation"),
        (["allow", "slip", "create-tokens", "user:alice"], "User:NAME"),
    ]:
        broker.cli.run("acls", *words, status=2, says=cause)
    for acl, cause in [
        ("{principal: 'user:slip', resource: 'topic:a', deny: [read]}", "exactly that case"),
        ("{principal: slip, resource: 'topic:shop-*', pattern: literal, allow: [read]}", "is not a wildcard"),
    ]:
        broker.cli.run("apply", "-f", "-", stdin=f"acls: [{acl}]".encode(), status=1, says=cause)
    assert "slip" not in broker.cli.text("acls", "list")

    # Group IDs may have spaces and stars.
    broker.cli.run("acls", "deny", "odd", "read", "group:my *big* group")
    broker.cli.run("acls", "add", "--deny-principal", "odd", "--group", "a*", "--resource-pattern-type", "literal")


def test_broker_rejects_a_deny_that_matches_nothing_and_stores_such_an_allow(broker):
    for slip in [
        {"name": "shop-*"},
        {"name": "*", "pattern": PREFIXED},
        {"principal": "user:bob"},
        {"host": "localhost"},
        {"kind": GROUP, "operation": WRITE},
    ]:
        code, message = create(broker, entry(**slip, permission=DENY))
        assert code == INVALID_REQUEST and "would match nothing" in message
        assert create(broker, entry(**slip, permission=ALLOW))[0] == 0
    assert create(broker, entry("odd group* ", "User:odd", kind=GROUP, permission=DENY))[0] == 0

    # They load, are pointed out, and can be removed.
    broker.restart()
    broker.cli.run("acls", "list", says="(warning: .* matches nothing.*\n){5}")
    for principal in ("alice", "user:bob"):
        broker.cli.run("acls", "remove", principal, "-y")
    broker.cli.run("acls", "list", says="^$")


def test_denials_are_logged_once_and_filtering_is_not(broker):
    def denials(user):
        lines = broker.node.log.read_text().splitlines()
        return [line for line in lines if "authorization denied" in line and f'user="{user}"' in line]

    broker.topic(name="payroll")
    with Connection(broker.sasl_bootstrap) as flooder, Connection(broker.sasl_bootstrap) as nosy:
        assert flooder.scram(*broker.user("flooder").split(":")) == nosy.scram(*broker.user("nosy").split(":")) == 0
        flooder.call(METADATA, 1, array([string(f"denied-{number}") for number in range(1000)]))
        nosy.call(METADATA, 1, b"\xff\xff\xff\xff")
        nosy.call(LIST_GROUPS, 0, b"")
        nosy.call(METADATA, 1, array([string("payroll")]))
        nosy.call(METADATA, 1, array([string("a\nforged \x1b[2J")]))
        nosy.call(INIT_PRODUCER_ID, 0, b"\xff\xff\0\0\0\0")

    broker.node.wait_for_log("IDEMPOTENT_WRITE")
    payroll, forged, _ = denials("nosy")
    assert 'operation="DESCRIBE" resource_type="TOPIC" resource="payroll"' in payroll
    assert "nforged" in forged and "\x1b" not in forged
    assert 0 < len(denials("flooder")) <= 20
