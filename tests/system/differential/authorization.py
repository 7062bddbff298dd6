"""The users of test_authorization.py, and the ACLs that each API requires."""

import base64
import contextlib
import hashlib
import hmac
import secrets

from system.differential import compare
from system.harness.protocol import Closed, Connection
from system.harness.waiting import wait_until

PASSWORD = secrets.token_hex(16)
TOPIC, GROUP, CLUSTER, TRANSACTIONAL, USER = 2, 3, 4, 5, 7
ALL, READ, WRITE, CREATE, DELETE, ALTER, DESCRIBE, ACTION, DESCRIBE_CONFIGS, ALTER_CONFIGS, IDEMPOTENT = range(2, 13)
# The ACLs that each API needs in order to respond as it would to a super user.
REQUIRED_ACLS = {
    0: [(TOPIC, WRITE), (TRANSACTIONAL, WRITE)], 1: [(TOPIC, READ)], 2: [(TOPIC, DESCRIBE)], 3: [(TOPIC, DESCRIBE), (CLUSTER, CREATE)],
    8: [(GROUP, READ), (TOPIC, READ)], 9: [(GROUP, DESCRIBE), (TOPIC, DESCRIBE)], 10: [(GROUP, DESCRIBE), (TRANSACTIONAL, DESCRIBE)],
    11: [(GROUP, READ)], 12: [(GROUP, READ)], 13: [(GROUP, READ)], 14: [(GROUP, READ)], 15: [(GROUP, DESCRIBE)], 16: [(GROUP, DESCRIBE)],
    19: [(CLUSTER, CREATE), (TOPIC, DESCRIBE_CONFIGS)], 20: [(TOPIC, DELETE)], 21: [(TOPIC, DELETE)],
    22: [(TRANSACTIONAL, WRITE), (CLUSTER, IDEMPOTENT)], 23: [(TOPIC, DESCRIBE)], 24: [(TRANSACTIONAL, WRITE), (TOPIC, WRITE)],
    25: [(TRANSACTIONAL, WRITE), (GROUP, READ)], 26: [(TRANSACTIONAL, WRITE)], 27: [(CLUSTER, ACTION)],
    28: [(TRANSACTIONAL, WRITE), (GROUP, READ), (TOPIC, READ)], 29: [(CLUSTER, DESCRIBE)], 30: [(CLUSTER, ALTER)], 31: [(CLUSTER, ALTER)],
    32: [(TOPIC, DESCRIBE_CONFIGS), (GROUP, DESCRIBE_CONFIGS), (CLUSTER, DESCRIBE_CONFIGS)], 33: [(TOPIC, ALTER_CONFIGS), (CLUSTER, ALTER_CONFIGS)], 35: [(CLUSTER, DESCRIBE)],
    37: [(TOPIC, ALTER)], 42: [(GROUP, DELETE)], 44: [(TOPIC, ALTER_CONFIGS), (GROUP, ALTER_CONFIGS), (CLUSTER, ALTER_CONFIGS)], 47: [(GROUP, DELETE), (TOPIC, READ)],
    48: [(CLUSTER, DESCRIBE_CONFIGS)], 49: [(CLUSTER, ALTER_CONFIGS)], 50: [(CLUSTER, DESCRIBE)], 51: [(CLUSTER, ALTER)], 60: [(CLUSTER, DESCRIBE)],
    61: [(TOPIC, READ)], 65: [(TRANSACTIONAL, DESCRIBE), (TOPIC, DESCRIBE)], 66: [(TRANSACTIONAL, DESCRIBE)], 68: [(GROUP, READ), (TOPIC, DESCRIBE)],
    69: [(GROUP, DESCRIBE), (TOPIC, DESCRIBE)], 75: [(TOPIC, DESCRIBE)],
    34: [(CLUSTER, ALTER)], 43: [(CLUSTER, ALTER)], 45: [(CLUSTER, ALTER)], 46: [(CLUSTER, DESCRIBE)], 55: [(CLUSTER, DESCRIBE)],
    57: [(CLUSTER, ALTER)], 64: [(CLUSTER, ALTER)], 80: [(CLUSTER, ALTER)], 81: [(CLUSTER, ALTER)], 74: [(CLUSTER, DESCRIBE_CONFIGS)],
    76: [(GROUP, READ), (TOPIC, DESCRIBE)], 77: [(GROUP, DESCRIBE), (TOPIC, DESCRIBE)], 78: [(GROUP, READ), (TOPIC, READ)], 79: [(GROUP, READ), (TOPIC, READ)],
    **dict.fromkeys(range(83, 88), [(CLUSTER, ACTION)]), 88: [(GROUP, READ), (TOPIC, DESCRIBE)], 89: [(GROUP, DESCRIBE), (TOPIC, DESCRIBE)],
    90: [(GROUP, DESCRIBE), (TOPIC, DESCRIBE)], 91: [(GROUP, READ), (TOPIC, READ)], 92: [(GROUP, DELETE), (TOPIC, READ)],
    93: [(GROUP, READ)], 94: [(CLUSTER, ALTER)],
}  # fmt: skip
# SASL requests need no ACLs, and the delegation token APIs are tested by `tokens`.
SKIPPED_APIS = {17, 36, 38, 39, 40, 41}


def proof(first, challenge, password):
    """Returns the SCRAM-SHA-256 client-final message (RFC 5802)."""
    parts = dict(part.split("=", 1) for part in challenge.split(","))
    salted = hashlib.pbkdf2_hmac("sha256", password.encode(), base64.b64decode(parts["s"]), int(parts["i"]))

    def tag(key, data):
        return hmac.new(key, data, "sha256").digest()

    final = f"c=biws,r={parts['r']}"
    client = tag(salted, b"Client Key")
    signature = tag(hashlib.sha256(client).digest(), f"{first},{challenge},{final}".encode())
    return f"{final},p={base64.b64encode(bytes(a ^ b for a, b in zip(client, signature))).decode()}"


class User(compare.Broker):
    """A connection authenticated as an ordinary user. `superuser` is a super user's connection to the same broker."""

    def __init__(self, superuser, address, name):
        super().__init__(superuser.name, address)
        self.superuser, self.helper, self.user = superuser, superuser, name
        self.ids, self.producers = superuser.ids, superuser.producers

    def call(self, key, version, value, corrupt=None, timeout_s=20):
        if self.connection is None:
            self.connection = Connection(self.address, self.apis)
            self.authenticate()
        return super().call(key, version, value, corrupt, timeout_s)

    def authenticate(self):
        assert self.connection.call(17, 1, {"mechanism": "SCRAM-SHA-256"})["error_code"] == 0
        first = f"n={self.user},r={secrets.token_hex(12)}"
        challenge = self.connection.call(36, 2, {"auth_bytes": b"n,," + first.encode()})
        response = proof(first, challenge["auth_bytes"].decode(), PASSWORD)
        result = self.connection.call(36, 2, {"auth_bytes": response.encode()})
        assert result["error_code"] == 0, result

    def id(self, topic):
        return self.superuser.id(topic)

    def wait_for_leaders(self, topics):
        self.superuser.wait_for_leaders(topics)

    def name_ids(self):
        self.superuser.name_ids()


def make_user(superuser, address, name):
    salt = secrets.token_bytes(24)
    salted = hashlib.pbkdf2_hmac("sha256", PASSWORD.encode(), salt, 4096)
    upsertion = {"name": name, "mechanism": 1, "iterations": 4096, "salt": salt, "salted_password": salted}
    response = superuser.call(51, 0, {"deletions": [], "upsertions": [upsertion]})
    assert all(r["error_code"] == 0 for r in response["results"]), response

    def can_authenticate():
        with contextlib.suppress(AssertionError, ValueError, Closed):
            return User(superuser, address, name).call(3, 12, {"topics": []})

    wait_until(f"{superuser.name}: {name} can authenticate", can_authenticate)


def entries(superuser, name):
    wanted = {
        "resource_type_filter": 1, "resource_name_filter": None, "pattern_type_filter": 1, "principal_filter": f"User:{name}",
        "host_filter": None, "operation": 1, "permission_type": 1,
    }  # fmt: skip
    return wanted, sum(len(of["acls"]) for of in superuser.call(29, 3, wanted)["resources"])


def set_acls(superuser, name, acls):
    """Replaces the user's ACLs with exactly these, and waits until they take effect."""
    wanted, before = entries(superuser, name)
    if before:
        superuser.call(31, 3, {"filters": [wanted]})
        wait_until(f"{superuser.name}: {name} has no ACLs", lambda: entries(superuser, name)[1] == 0)
    creations = [
        {
            "resource_type": kind, "resource_name": "kafka-cluster" if kind == CLUSTER else "*", "resource_pattern_type": 3,
            "principal": f"User:{name}", "host": "*", "operation": operation, "permission_type": 3,
        }
        for kind, operation in acls
    ]  # fmt: skip
    if creations:
        superuser.call(30, 3, {"creations": creations})
        wait_until(f"{superuser.name}: {name} has the new ACLs", lambda: entries(superuser, name)[1] == len(creations))


def tokens(superuser, address):
    """Returns the results of each delegation token API version for an unauthorized user, the token's requester and
    its owner.
    """
    create, describe = 13, 14
    make_user(superuser, address, "owner")
    set_acls(superuser, "somebody", [(USER, create), (USER, describe)])
    users = {name: User(superuser, address, name) for name in ("nobody", "somebody", "owner")}
    new = {"owner_principal_type": "User", "owner_principal_name": "owner", "renewers": [], "max_lifetime_ms": -1}
    token = users["somebody"].call(38, 3, new)
    wait_until(f"{superuser.name} has the token", lambda: users["owner"].call(41, 3, {"owners": None})["tokens"])
    own = {"hmac": token["hmac"], "renew_period_ms": 3_600_000, "expiry_time_period_ms": 3_600_000}
    responses = {}
    for key, request in ((41, {"owners": None}), (39, own), (40, own), (38, new)):
        for version in range(1, superuser.advertised()[key][1] + 1):
            for name, user in users.items():
                response = user.call(key, version, request)
                responses[f"{superuser.apis[key]['name']} v{version}, {name}"] = (
                    response["error_code"],
                    len(response.get("tokens", [])),
                )

    # The filter selects a token by its owner, its requester or a renewer.
    renewers = [{"principal_type": "User", "principal_name": "renewer"}]
    renewable = users["somebody"].call(38, 3, {**new, "renewers": renewers})

    def selects(name):
        owners = [{"principal_type": "User", "principal_name": name}]
        found = users["owner"].call(41, 3, {"owners": owners})["tokens"]
        return any(token["token_id"] == renewable["token_id"] for token in found)

    wait_until(f"{superuser.name} has the token with a renewer", lambda: selects("owner"))
    return responses | {f"the filter {name}": selects(name) for name in ("somebody", "renewer", "nobody")}


def throttled(superuser, address):
    """Returns whether a user who exceeds the request_percentage quota is throttled."""
    entity = [{"entity_type": "user", "entity_name": "nobody"}]
    change = [{"key": "request_percentage", "value": 0.01, "remove": False}]
    superuser.call(49, 1, {"entries": [{"entity": entity, "ops": change}], "validate_only": False})
    user = User(superuser, address, "nobody")
    # Kafka's controller responds before its broker has applied the quota.
    with contextlib.suppress(TimeoutError):
        return wait_until(
            "the user is throttled",
            lambda: any(user.call(3, 12, {"topics": None})["throttle_time_ms"] for _ in range(100)),
            30,
        )
    return False
