"""Cases for who may come in, do what, and how much of it."""
import hashlib

from case import Case, good
from waiting import wait_until

TOPIC, CLUSTER, ANY, MATCH, LITERAL, PREFIXED = 2, 4, 1, 2, 3, 4
READ, WRITE, ALLOW, DENY = 3, 4, 3, 2
SALT = bytes(range(24))


def entry(name="s-topic", principal="User:alice", kind=TOPIC, pattern=LITERAL, operation=READ, permission=ALLOW, host="*"):
    return {
        "resource_type": kind, "resource_name": name, "resource_pattern_type": pattern, "principal": principal,
        "host": host, "operation": operation, "permission_type": permission,
    }  # fmt: skip


def picked(name=None, principal=None, kind=ANY, pattern=ANY, operation=ANY, permission=ANY, host=None):
    return {
        "resource_type_filter": kind, "resource_name_filter": name, "pattern_type_filter": pattern,
        "principal_filter": principal, "host_filter": host, "operation": operation, "permission_type": permission,
    }  # fmt: skip


def creations(*entries):
    return lambda v, ctx: {"creations": list(entries)}


def filters(*wanted):
    return lambda v, ctx: {"filters": list(wanted)}


DESCRIBE_ACLS = [
    good("all", lambda v, ctx: picked()),
    good("of a topic", lambda v, ctx: picked("s-fixed-1", kind=TOPIC, pattern=MATCH)),
    good("of a user", lambda v, ctx: picked(principal="User:bob")),
    Case("of nobody", lambda v, ctx: picked(principal="User:nobody")),
    Case("of no type", lambda v, ctx: picked(kind=0)),
    Case("by no operation", lambda v, ctx: picked(operation=0)),
]
CREATE_ACLS = [
    good("one", creations(entry())),
    good("the same again, a prefix and all names", creations(entry(), entry("s-", pattern=PREFIXED), entry("*", permission=DENY))),
    good("of the cluster", creations(entry("kafka-cluster", kind=CLUSTER, operation=7))),
    Case("of another cluster", creations(entry("other", kind=CLUSTER, operation=7))),
    Case("without a name", creations(entry(""))),
    Case("of any type", creations(entry(kind=ANY))),
    Case("a match", creations(entry(pattern=MATCH))),
    Case("any operation", creations(entry(operation=ANY))),
    Case("a principal without a type", creations(entry(principal="alice"))),
    Case("none", creations()),
]
DELETE_ACLS = [
    good("of alice", filters(picked(principal="User:alice"))),
    good("of nobody, and of another", filters(picked(principal="User:nobody"), picked("other"))),
    Case("of no type", filters(picked(kind=0))),
    Case("none", filters()),
]


def upsertion(name="carol", mechanism=1, iterations=4096, salted=b"x" * 32):
    return {"name": name, "mechanism": mechanism, "iterations": iterations, "salt": SALT, "salted_password": salted}


def credentials(*upsertions, deletions=()):
    gone = [{"name": name, "mechanism": mechanism} for name, mechanism in deletions]
    return lambda v, ctx: {"deletions": gone, "upsertions": list(upsertions)}


def caught_up(request):
    """Kafka's broker applies changes late, but in order: when it shows a later one, it has the earlier ones."""

    def value(v, ctx):
        boss, asked = getattr(ctx, "boss", ctx), components(("user", 0, "probe"))(1, ctx)
        for rate in 1e9, None:
            boss.call(49, 1, quotas(("producer_byte_rate", rate), entity=(("user", "probe"),))(1, ctx))
            wait_until(f"{ctx.name} has caught up", lambda: bool(boss.call(48, 1, asked)["entries"]) == bool(rate))
        return request(v, ctx)

    return value


ALTER_USERS = [
    good("one", credentials(upsertion())),
    good("both mechanisms", credentials(upsertion("dave"), upsertion("dave", 2, salted=b"x" * 64))),
    good("one less", credentials(deletions=[("carol", 1)])),
    Case("nobody", credentials(deletions=[("nobody", 1)])),
    Case("twice", credentials(upsertion(), upsertion())),
    Case("too few iterations", credentials(upsertion(iterations=1))),
    Case("too many", credentials(upsertion(iterations=1 << 20))),
    Case("no mechanism", credentials(upsertion(mechanism=9))),
    Case("no name", credentials(upsertion(""))),
    Case("none", credentials()),
]
DESCRIBE_USERS = [
    good("all", caught_up(lambda v, ctx: {"users": None})),
    good("one", lambda v, ctx: {"users": [{"name": "erin"}]}),
    Case("nobody", lambda v, ctx: {"users": [{"name": "nobody"}]}),
    Case("twice", lambda v, ctx: {"users": [{"name": "erin"}, {"name": "erin"}]}),
]


def quotas(*operations, entity=(("user", "alice"),), validate=False):
    of = [{"entity_type": kind, "entity_name": name} for kind, name in entity]
    changes = [{"key": key, "value": float(value or 0), "remove": value is None} for key, value in operations]
    return lambda v, ctx: {"entries": [{"entity": of, "ops": changes}], "validate_only": validate}


ALTER_QUOTAS = [
    good("of a user", quotas(("producer_byte_rate", 1e9), ("consumer_byte_rate", 1e9))),
    good("of a user's client", quotas(("request_percentage", 5000), entity=(("user", "alice"), ("client-id", None)))),
    good("of an address", quotas(("connection_creation_rate", 1000), entity=(("ip", "10.1.2.3"),))),
    good("one less", quotas(("producer_byte_rate", None))),
    good("only checked", quotas(("producer_byte_rate", 5), validate=True)),
    Case("an unknown key", quotas(("speed", 5))),
    Case("zero", quotas(("producer_byte_rate", 0.0))),
    Case("a fraction of a byte", quotas(("producer_byte_rate", 5.5))),
    Case("an address's key of a user", quotas(("connection_creation_rate", 5))),
    Case("no address", quotas(("connection_creation_rate", 5), entity=(("ip", "here there"),))),
    Case("a user with an address", quotas(("producer_byte_rate", 5), entity=(("user", "a"), ("ip", "10.1.2.3")))),
    Case("nobody", quotas(("producer_byte_rate", 5), entity=())),
    Case("an unknown entity", quotas(("producer_byte_rate", 5), entity=(("group", "g"),))),
]


def components(*wanted, strict=False):
    parts = [{"entity_type": kind, "match_type": match, "match": name} for kind, match, name in wanted]
    return lambda v, ctx: {"components": parts, "strict": strict}


DESCRIBE_QUOTAS = [
    good("all", caught_up(components())),
    good("of a user", components(("user", 0, "bob"))),
    good("of all users, and nothing else", components(("user", 2, None), strict=True)),
    good("the default", components(("user", 1, None))),
    Case("twice the same", components(("user", 0, "bob"), ("user", 0, "alice"))),
    Case("an unknown entity", components(("group", 0, "g"))),
    Case("an unknown match", components(("user", 7, "bob"))),
]
# On a connection that nobody has logged in on there are no tokens, whoever asks.
RENEWERS = {"renewers": [], "max_lifetime_ms": -1, "owner_principal_type": None, "owner_principal_name": None}
CREATE_TOKEN = [good("one", lambda v, ctx: RENEWERS), Case("too long", lambda v, ctx: {**RENEWERS, "max_lifetime_ms": 1 << 60})]
HMAC = hashlib.sha512(b"nothing").digest()
RENEW_TOKEN = [good("none", lambda v, ctx: {"hmac": HMAC, "renew_period_ms": -1})]
EXPIRE_TOKEN = [good("none", lambda v, ctx: {"hmac": HMAC, "expiry_time_period_ms": -1})]
DESCRIBE_TOKENS = [good("all", lambda v, ctx: {"owners": None})]
HANDSHAKE = [good("where nobody logs in", lambda v, ctx: {"mechanism": "PLAIN"})]
AUTHENTICATE = [good("where nobody logs in", lambda v, ctx: {"auth_bytes": b"\0a\0b"})]

CASES = {
    30: CREATE_ACLS, 29: DESCRIBE_ACLS, 31: DELETE_ACLS, 51: ALTER_USERS, 50: DESCRIBE_USERS, 49: ALTER_QUOTAS,
    48: DESCRIBE_QUOTAS, 38: CREATE_TOKEN, 39: RENEW_TOKEN, 40: EXPIRE_TOKEN, 41: DESCRIBE_TOKENS, 17: HANDSHAKE,
    36: AUTHENTICATE,
}  # fmt: skip


def set_up(ctx):
    """What is there at both brokers, whatever the cases change."""
    bob = [entry("s-fixed-1", "User:bob"), entry("s-fixed", "User:bob", pattern=PREFIXED, operation=WRITE)]
    ctx.call(30, 3, {"creations": bob})
    ctx.call(51, 0, credentials(upsertion("erin"))(0, ctx))
    ctx.call(49, 1, quotas(("producer_byte_rate", 1e9), entity=(("user", "bob"),))(1, ctx))
