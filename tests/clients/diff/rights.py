"""Every API at every version, asked by a user who may nothing, and by one who may just enough."""
import base64
import contextlib
import hashlib
import hmac
import secrets

import compare
from protocol import Closed, Connection
from waiting import wait_until

PASSWORD = secrets.token_hex(16)
TOPIC, GROUP, CLUSTER, TRANSACTIONAL, USER = 2, 3, 4, 5, 7
ALL, READ, WRITE, CREATE, DELETE, ALTER, DESCRIBE, ACTION, DESCRIBE_CONFIGS, ALTER_CONFIGS, IDEMPOTENT = range(2, 13)
# What each API needs to be answered as to a super user.
ENOUGH = {
    0: [(TOPIC, WRITE), (TRANSACTIONAL, WRITE)], 1: [(TOPIC, READ)], 2: [(TOPIC, DESCRIBE)], 3: [(TOPIC, DESCRIBE), (CLUSTER, CREATE)],
    8: [(GROUP, READ), (TOPIC, READ)], 9: [(GROUP, DESCRIBE), (TOPIC, DESCRIBE)], 10: [(GROUP, DESCRIBE), (TRANSACTIONAL, DESCRIBE)],
    11: [(GROUP, READ)], 12: [(GROUP, READ)], 13: [(GROUP, READ)], 14: [(GROUP, READ)], 15: [(GROUP, DESCRIBE)], 16: [(GROUP, DESCRIBE)],
    19: [(CLUSTER, CREATE), (TOPIC, DESCRIBE_CONFIGS)], 20: [(TOPIC, DELETE)], 21: [(TOPIC, DELETE)],
    22: [(TRANSACTIONAL, WRITE), (CLUSTER, IDEMPOTENT)], 23: [(TOPIC, DESCRIBE)], 24: [(TRANSACTIONAL, WRITE), (TOPIC, WRITE)],
    25: [(TRANSACTIONAL, WRITE), (GROUP, READ)], 26: [(TRANSACTIONAL, WRITE)], 27: [(CLUSTER, ACTION)],
    28: [(TRANSACTIONAL, WRITE), (GROUP, READ), (TOPIC, READ)], 29: [(CLUSTER, DESCRIBE)], 30: [(CLUSTER, ALTER)], 31: [(CLUSTER, ALTER)],
    32: [(TOPIC, DESCRIBE_CONFIGS), (CLUSTER, DESCRIBE_CONFIGS)], 33: [(TOPIC, ALTER_CONFIGS), (CLUSTER, ALTER_CONFIGS)], 35: [(CLUSTER, DESCRIBE)],
    37: [(TOPIC, ALTER)], 42: [(GROUP, DELETE)], 44: [(TOPIC, ALTER_CONFIGS), (CLUSTER, ALTER_CONFIGS)], 47: [(GROUP, DELETE), (TOPIC, READ)],
    48: [(CLUSTER, DESCRIBE_CONFIGS)], 49: [(CLUSTER, ALTER_CONFIGS)], 50: [(CLUSTER, DESCRIBE)], 51: [(CLUSTER, ALTER)], 60: [(CLUSTER, DESCRIBE)],
    61: [(TOPIC, READ)], 65: [(TRANSACTIONAL, DESCRIBE), (TOPIC, DESCRIBE)], 66: [(TRANSACTIONAL, DESCRIBE)], 68: [(GROUP, READ), (TOPIC, DESCRIBE)],
    69: [(GROUP, DESCRIBE), (TOPIC, DESCRIBE)], 75: [(TOPIC, DESCRIBE)],
}  # fmt: skip
# Logins need no right; delegation tokens have `tokens`.
NOT_HERE = {17, 36, 38, 39, 40, 41}


def proof(first, challenge, password):
    """What a client of SCRAM-SHA-256 answers (RFC 5802)."""
    parts = dict(part.split("=", 1) for part in challenge.split(","))
    salted = hashlib.pbkdf2_hmac("sha256", password.encode(), base64.b64decode(parts["s"]), int(parts["i"]))

    def tag(key, data):
        return hmac.new(key, data, "sha256").digest()

    final = f"c=biws,r={parts['r']}"
    client = tag(salted, b"Client Key")
    signature = tag(hashlib.sha256(client).digest(), f"{first},{challenge},{final}".encode())
    return f"{final},p={base64.b64encode(bytes(a ^ b for a, b in zip(client, signature))).decode()}"


class User(compare.Broker):
    """A broker as a user sees it; `boss` is the same broker as a super user does."""

    def __init__(self, boss, address, name):
        super().__init__(boss.name, address, boss.apis)
        self.boss, self.helper, self.user = boss, boss, name
        self.ids, self.producers = boss.ids, boss.producers

    def call(self, key, version, value, damage=None, patience=20):
        if self.connection is None:
            self.connection = Connection(self.address, self.apis)
            self.log_in()
        return super().call(key, version, value, damage, patience)

    def log_in(self):
        assert self.connection.call(17, 1, {"mechanism": "SCRAM-SHA-256"})["error_code"] == 0
        first = f"n={self.user},r={secrets.token_hex(12)}"
        challenge = self.connection.call(36, 2, {"auth_bytes": b"n,," + first.encode()})
        answer = proof(first, challenge["auth_bytes"].decode(), PASSWORD)
        entered = self.connection.call(36, 2, {"auth_bytes": answer.encode()})
        assert entered["error_code"] == 0, entered

    def id(self, topic):
        return self.boss.id(topic)

    def settle(self, topics):
        self.boss.settle(topics)

    def name_ids(self):
        self.boss.name_ids()


def make_user(boss, address, name):
    salt = secrets.token_bytes(24)
    salted = hashlib.pbkdf2_hmac("sha256", PASSWORD.encode(), salt, 4096)
    upsertion = {"name": name, "mechanism": 1, "iterations": 4096, "salt": salt, "salted_password": salted}
    answer = boss.call(51, 0, {"deletions": [], "upsertions": [upsertion]})
    assert all(r["error_code"] == 0 for r in answer["results"]), answer

    def logs_in():
        with contextlib.suppress(AssertionError, ValueError, Closed):
            return User(boss, address, name).call(3, 12, {"topics": []})

    wait_until(f"{boss.name}: {name} can log in", logs_in)


def entries(boss, name):
    wanted = {
        "resource_type_filter": 1, "resource_name_filter": None, "pattern_type_filter": 1, "principal_filter": f"User:{name}",
        "host_filter": None, "operation": 1, "permission_type": 1,
    }  # fmt: skip
    return wanted, sum(len(of["acls"]) for of in boss.call(29, 3, wanted)["resources"])


def give(boss, name, rights):
    """Exactly these rights, and waits until they hold."""
    wanted, before = entries(boss, name)
    if before:
        boss.call(31, 3, {"filters": [wanted]})
        wait_until(f"{boss.name}: {name} has no rights", lambda: entries(boss, name)[1] == 0)
    creations = [
        {
            "resource_type": kind, "resource_name": "kafka-cluster" if kind == CLUSTER else "*", "resource_pattern_type": 3,
            "principal": f"User:{name}", "host": "*", "operation": operation, "permission_type": 3,
        }
        for kind, operation in rights
    ]  # fmt: skip
    if creations:
        boss.call(30, 3, {"creations": creations})
        wait_until(f"{boss.name}: {name} has its rights", lambda: entries(boss, name)[1] == len(creations))


def asked(advertised, apis):
    """Of each API its versions, and of each of them a request that a super user would get an answer to."""
    for section in compare.SECTIONS.values():
        for key, own in section.CASES.items():
            if key in NOT_HERE:
                continue
            first = max(advertised[1][key][0], min(apis[key]["request"]))
            last = min(of[key][1] for of in advertised)
            for version in range(first, last + 1):
                yield key, version, next(c for c in own if c.good and c.versions[0] <= version <= c.versions[1])


def run(bosses, addresses, verbose):
    """Counts of the outcomes."""
    judge = compare.Judge()
    total = {"same": 0, "explained": 0, "different": 0}
    for section in compare.SECTIONS.values():
        for boss in bosses:
            section.set_up(boss)
    requests = list(asked([boss.advertised() for boss in bosses], bosses[0].apis))
    for name in ("nobody", "somebody"):
        for boss, address in zip(bosses, addresses):
            make_user(boss, address, name)
        pair = [User(boss, address, name) for boss, address in zip(bosses, addresses)]
        key_before = None
        for key, version, case in requests:
            if name == "somebody" and key != key_before:
                for boss in bosses:
                    give(boss, name, ENOUGH.get(key, []))
            key_before = key
            where = f"{bosses[0].apis[key]['name']} v{version}, {name}, "
            total[one(judge, pair, key, where, version, case, verbose)] += 1
        print(f"{name}: {len(requests)} requests")
    return total


def tokens(boss, address):
    """What each version answers about a token of another user: to who may nothing, to its maker, to its owner."""
    create, describe = 13, 14
    make_user(boss, address, "owner")
    give(boss, "somebody", [(USER, create), (USER, describe)])
    users = {name: User(boss, address, name) for name in ("nobody", "somebody", "owner")}
    new = {"owner_principal_type": "User", "owner_principal_name": "owner", "renewers": [], "max_lifetime_ms": -1}
    token = users["somebody"].call(38, 3, new)
    wait_until(f"{boss.name} has the token", lambda: users["owner"].call(41, 3, {"owners": None})["tokens"])
    own = {"hmac": token["hmac"], "renew_period_ms": 3_600_000, "expiry_time_period_ms": 3_600_000}
    answers = {}
    for key, request in ((41, {"owners": None}), (39, own), (40, own), (38, new)):
        for version in range(1, boss.advertised()[key][1] + 1):
            for name, user in users.items():
                answer = user.call(key, version, request)
                answers[f"{boss.apis[key]['name']} v{version}, {name}"] = answer["error_code"], len(answer.get("tokens", []))
    return answers


def throttled(boss, address):
    """Whether who takes more of the processor than their quota is told to wait."""
    entity = [{"entity_type": "user", "entity_name": "nobody"}]
    change = [{"key": "request_percentage", "value": 0.01, "remove": False}]
    boss.call(49, 1, {"entries": [{"entity": entity, "ops": change}], "validate_only": False})
    user = User(boss, address, "nobody")
    # Kafka's controller answers before its broker has the quota.
    with contextlib.suppress(TimeoutError):
        return wait_until("it waits", lambda: any(user.call(3, 12, {"topics": None})["throttle_time_ms"] for _ in range(100)), 30)
    return False


def one(judge, pair, key, where, version, case, verbose):
    outcomes = []
    for user in pair:
        answer = user.outcome(key, version, case)
        user.name_ids()
        names = {v: k for k, v in user.ids.items()}
        outcomes.append(compare.normal(answer, names, user.producers))
    bad, told = judge.compare(pair[0].apis[key]["name"], case.name, *outcomes)
    for line in bad:
        print(f"  {where}{case.name}: {line}")
    if verbose:
        for line in told:
            print(f"  explained: {where}{case.name}: {line}")
    return "different" if bad else "explained" if told else "same"
