"""Differential test cases for ACLs, SCRAM credentials, quotas, delegation tokens and SASL."""

import hashlib

from system.differential.case import Case, good
from system.harness.waiting import wait_until

TOPIC, CLUSTER, ANY, MATCH, LITERAL, PREFIXED = 2, 4, 1, 2, 3, 4
READ, WRITE, ALLOW, DENY = 3, 4, 3, 2
SALT = bytes(range(24))


def entry(
    name="s-topic", principal="User:alice", kind=TOPIC, pattern=LITERAL, operation=READ, permission=ALLOW, host="*"
):
    return {
        "resource_type": kind, "resource_name": name, "resource_pattern_type": pattern, "principal": principal,
        "host": host, "operation": operation, "permission_type": permission,
    }  # fmt: skip


def acl_filter(name=None, principal=None, kind=ANY, pattern=ANY, operation=ANY, permission=ANY, host=None):
    return {
        "resource_type_filter": kind, "resource_name_filter": name, "pattern_type_filter": pattern,
        "principal_filter": principal, "host_filter": host, "operation": operation, "permission_type": permission,
    }  # fmt: skip


def creations(*entries):
    return lambda v, ctx: {"creations": list(entries)}


def filters(*wanted):
    return lambda v, ctx: {"filters": list(wanted)}


DESCRIBE_ACLS = [
    good("all", lambda v, ctx: acl_filter()),
    good("by topic", lambda v, ctx: acl_filter("s-fixed-1", kind=TOPIC, pattern=MATCH)),
    good("by principal", lambda v, ctx: acl_filter(principal="User:bob")),
    Case("by an unknown principal", lambda v, ctx: acl_filter(principal="User:nobody")),
    Case("resource type UNKNOWN", lambda v, ctx: acl_filter(kind=0)),
    Case("operation UNKNOWN", lambda v, ctx: acl_filter(operation=0)),
]
CREATE_ACLS = [
    good("one", creations(entry())),
    good(
        "a duplicate, a prefix and a wildcard",
        creations(entry(), entry("s-", pattern=PREFIXED), entry("*", permission=DENY)),
    ),
    good("the cluster resource", creations(entry("kafka-cluster", kind=CLUSTER, operation=7))),
    Case("an invalid cluster resource name", creations(entry("other", kind=CLUSTER, operation=7))),
    Case("without a name", creations(entry(""))),
    Case("resource type ANY", creations(entry(kind=ANY))),
    Case("pattern type MATCH", creations(entry(pattern=MATCH))),
    Case("operation ANY", creations(entry(operation=ANY))),
    Case("a principal without a type", creations(entry(principal="alice"))),
    Case("none", creations()),
]
DELETE_ACLS = [
    good("by principal", filters(acl_filter(principal="User:alice"))),
    good(
        "an unknown principal and an unknown resource",
        filters(acl_filter(principal="User:nobody"), acl_filter("other")),
    ),
    Case("resource type UNKNOWN", filters(acl_filter(kind=0))),
    Case("none", filters()),
]


def upsertion(name="carol", mechanism=1, iterations=4096, salted=b"x" * 32):
    return {"name": name, "mechanism": mechanism, "iterations": iterations, "salt": SALT, "salted_password": salted}


def credentials(*upsertions, deletions=()):
    gone = [{"name": name, "mechanism": mechanism} for name, mechanism in deletions]
    return lambda v, ctx: {"deletions": gone, "upsertions": list(upsertions)}


def caught_up(request):
    """Delays `request` until earlier changes are applied. Kafka's broker applies them asynchronously but in order,
    so this waits for a later probe change to become visible.
    """

    def value(v, ctx):
        superuser, probe = getattr(ctx, "superuser", ctx), components(("user", 0, "probe"))(1, ctx)
        for rate in 1e9, None:
            superuser.call(49, 1, quotas(("producer_byte_rate", rate), entity=(("user", "probe"),))(1, ctx))
            wait_until(f"{ctx.name} has caught up", lambda: bool(superuser.call(48, 1, probe)["entries"]) == bool(rate))
        return request(v, ctx)

    return value


ALTER_USERS = [
    good("one", credentials(upsertion())),
    good("both mechanisms", credentials(upsertion("dave"), upsertion("dave", 2, salted=b"x" * 64))),
    good("a deletion", credentials(deletions=[("carol", 1)])),
    Case("deletion of an unknown user", credentials(deletions=[("nobody", 1)])),
    Case("a duplicate user", credentials(upsertion(), upsertion())),
    Case("too few iterations", credentials(upsertion(iterations=1))),
    Case("too many iterations", credentials(upsertion(iterations=1 << 20))),
    Case("an unknown mechanism", credentials(upsertion(mechanism=9))),
    Case("no name", credentials(upsertion(""))),
    Case("none", credentials()),
]
DESCRIBE_USERS = [
    good("all", caught_up(lambda v, ctx: {"users": None})),
    good("one", lambda v, ctx: {"users": [{"name": "erin"}]}),
    Case("an unknown user", lambda v, ctx: {"users": [{"name": "nobody"}]}),
    Case("a duplicate user", lambda v, ctx: {"users": [{"name": "erin"}, {"name": "erin"}]}),
]


def quotas(*operations, entity=(("user", "alice"),), validate=False):
    of = [{"entity_type": kind, "entity_name": name} for kind, name in entity]
    changes = [{"key": key, "value": float(value or 0), "remove": value is None} for key, value in operations]
    return lambda v, ctx: {"entries": [{"entity": of, "ops": changes}], "validate_only": validate}


ALTER_QUOTAS = [
    good("a user", quotas(("producer_byte_rate", 1e9), ("consumer_byte_rate", 1e9))),
    good("a user and client ID", quotas(("request_percentage", 5000), entity=(("user", "alice"), ("client-id", None)))),
    good("an IP address", quotas(("connection_creation_rate", 1000), entity=(("ip", "10.1.2.3"),))),
    good("a removal", quotas(("producer_byte_rate", None))),
    good("validate only", quotas(("producer_byte_rate", 5), validate=True)),
    Case("an unknown key", quotas(("speed", 5))),
    Case("zero", quotas(("producer_byte_rate", 0.0))),
    Case("a fraction of a byte", quotas(("producer_byte_rate", 5.5))),
    Case("an IP quota on a user", quotas(("connection_creation_rate", 5))),
    Case("an invalid IP address", quotas(("connection_creation_rate", 5), entity=(("ip", "here there"),))),
    Case("a user with an address", quotas(("producer_byte_rate", 5), entity=(("user", "a"), ("ip", "10.1.2.3")))),
    Case("an empty entity", quotas(("producer_byte_rate", 5), entity=())),
    Case("an unknown entity", quotas(("producer_byte_rate", 5), entity=(("group", "g"),))),
]


def components(*wanted, strict=False):
    parts = [{"entity_type": kind, "match_type": match, "match": name} for kind, match, name in wanted]
    return lambda v, ctx: {"components": parts, "strict": strict}


DESCRIBE_QUOTAS = [
    good("all", caught_up(components())),
    good("one user", components(("user", 0, "bob"))),
    good("all users, strict", components(("user", 2, None), strict=True)),
    good("the default", components(("user", 1, None))),
    Case("a duplicate entity type", components(("user", 0, "bob"), ("user", 0, "alice"))),
    Case("an unknown entity", components(("group", 0, "g"))),
    Case("an unknown match type", components(("user", 7, "bob"))),
]
# Delegation token requests are not allowed on an unauthenticated connection.
RENEWERS = {"renewers": [], "max_lifetime_ms": -1, "owner_principal_type": None, "owner_principal_name": None}
CREATE_TOKEN = [
    good("one", lambda v, ctx: RENEWERS),
    Case("too long", lambda v, ctx: {**RENEWERS, "max_lifetime_ms": 1 << 60}),
]
HMAC = hashlib.sha512(b"nothing").digest()
RENEW_TOKEN = [good("none", lambda v, ctx: {"hmac": HMAC, "renew_period_ms": -1})]
EXPIRE_TOKEN = [good("none", lambda v, ctx: {"hmac": HMAC, "expiry_time_period_ms": -1})]
DESCRIBE_TOKENS = [good("all", lambda v, ctx: {"owners": None})]
HANDSHAKE = [good("on a listener without SASL", lambda v, ctx: {"mechanism": "PLAIN"})]
AUTHENTICATE = [good("on a listener without SASL", lambda v, ctx: {"auth_bytes": b"\0a\0b"})]

CASES = {
    30: CREATE_ACLS, 29: DESCRIBE_ACLS, 31: DELETE_ACLS, 51: ALTER_USERS, 50: DESCRIBE_USERS, 49: ALTER_QUOTAS,
    48: DESCRIBE_QUOTAS, 38: CREATE_TOKEN, 39: RENEW_TOKEN, 40: EXPIRE_TOKEN, 41: DESCRIBE_TOKENS, 17: HANDSHAKE,
    36: AUTHENTICATE,
}  # fmt: skip


def set_up(ctx):
    """Creates the fixture ACLs, user and quota on both brokers. The cases do not modify them."""
    bob = [entry("s-fixed-1", "User:bob"), entry("s-fixed", "User:bob", pattern=PREFIXED, operation=WRITE)]
    ctx.call(30, 3, {"creations": bob})
    ctx.call(51, 0, credentials(upsertion("erin"))(0, ctx))
    ctx.call(49, 1, quotas(("producer_byte_rate", 1e9), entity=(("user", "bob"),))(1, ctx))
