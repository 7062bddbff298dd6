"""Sends the same requests to two brokers and compares the responses, allowing for masks and intended differences."""

import re
import uuid
from pathlib import Path

from system.differential import cases, groups, replicas, security, share_groups, streams_groups, transactions
from system.harness.batches import parsed
from system.harness.protocol import Closed, Connection, Malformed, definitions
from system.harness.waiting import wait_until

APIS = definitions()
HERE = Path(__file__).parent
SECTIONS = {
    "general": cases, "groups": groups, "transactions": transactions, "security": security, "replicas": replicas,
    "share-groups": share_groups, "streams-groups": streams_groups,
}  # fmt: skip


class Broker:
    """A connection to one of the two brokers, with the per-broker state that the cases need."""

    DIFFERENCES = ["differences.txt"]  # the files with its intended differences from Kafka

    def __init__(self, name, address):
        self.name, self.address, self.apis = name, address, APIS
        self.connection = None
        self.helper = self  # the Broker used to set up a case
        self.requester = self  # the Broker that will send the request of the case being set up
        self.ids = {}
        self.producers = {}  # producer ID -> label, because each broker allocates its own IDs

    def call(self, key, version, value, corrupt=None, timeout_s=20):
        if self.connection is None:
            self.connection = Connection(self.address, self.apis)
        self.connection.socket.settimeout(timeout_s)
        try:
            return self.connection.call(key, version, value, corrupt)
        except Closed, Malformed:
            self.connection.close()
            self.connection = None
            raise

    def advertised(self):
        response = self.call(18, 0, {})
        return {api["api_key"]: (api["min_version"], api["max_version"]) for api in response["api_keys"]}

    def id(self, topic):
        if topic not in self.ids:
            response = self.call(3, 12, {"topics": [{"name": topic}], "allow_auto_topic_creation": False})
            found = response["topics"][0]["topic_id"]
            if found.int == 0:
                return found
            self.ids[topic] = found
        return self.ids[topic]

    def wait_for_leaders(self, topics):
        """Waits until every partition of these topics has a leader."""
        wanted = [{"name": name} for name in topics]

        def have_leaders():
            response = self.call(3, 12, {"topics": wanted, "allow_auto_topic_creation": False})
            return all(
                t["error_code"] == 0 and all(p["error_code"] == 0 for p in t["partitions"]) for t in response["topics"]
            )

        wait_until(f"{self.name}: {topics} have leaders", have_leaders, 30)

    def name_ids(self):
        """Fetches all topic IDs, so that responses can be compared by topic name."""
        for topic in self.call(3, 12, {"topics": None})["topics"]:
            self.ids[topic["name"]] = topic["topic_id"]

    def outcome(self, key, version, case):
        def attempt(value):
            response = self.call(key, version, value, case.corrupt, case.timeout_s)
            return None if case.retry and is_concurrent(response) else response

        try:
            self.helper.requester = self
            value = case.value(version, self.helper)
            response = wait_until(
                f"{self.name}: {case.name} is not blocked by a concurrent transaction", lambda: attempt(value)
            )
            if case.after:
                response = {**response, "after": case.after(version, self.helper)}
        except Closed:
            return {"closed": True}
        except Malformed as error:
            return {"malformed": str(error)}
        if key == 19 and any(t.get("error_code") == 0 for t in response["topics"]):
            names = [t["name"] for t in response["topics"] if t["error_code"] == 0]
            if "checked" not in names[0]:
                self.wait_for_leaders(names)
        return response


def wait_until_ready(broker):
    """Waits until the broker responds to requests and can allocate producer IDs."""

    def is_ready():
        try:
            broker.advertised()
            ready = broker.call(22, 0, {"transaction_timeout_ms": 1000})["error_code"] == 0
            return ready and bool(broker.call(3, 12, {"topics": []})["brokers"])
        except OSError, Closed, IndexError:
            broker.connection = None
            return False

    wait_until(f"{broker.name} has started", is_ready)


def is_concurrent(response):
    """Returns whether the response contains CONCURRENT_TRANSACTIONS, which clients retry."""
    return any(path.endswith("error_code") and code == 51 for path, code in flat(response))


TIMES = ("last_timestamp", "transaction_start_time_ms", "last_fetch_timestamp", "last_caught_up_timestamp")


def normalize(value, names, producers):
    """Normalizes a response: replaces topic IDs by names and producer IDs by transactional IDs, and sorts lists."""
    if isinstance(value, dict):
        return {k: normalize(comparable(k, v, producers), names, producers) for k, v in value.items()}
    if isinstance(value, list):
        return sorted((normalize(v, names, producers) for v in value), key=repr)
    if isinstance(value, uuid.UUID):
        known = {0: "none", cases.UNKNOWN_TOPIC_ID.int: "unknown"}
        return f"id of {names.get(value) or known.get(value.int, 'something')}"
    return value


def comparable(key, value, producers):
    """Returns a comparable form of a field whose value differs between brokers."""
    if key == "producer_id" and value >= 0:
        return producers.get(value, "another")
    if key in TIMES and value > 0:
        return "a timestamp"
    if key == "records" and isinstance(value, bytes):
        return parsed(value)
    return value


KEYS = ("name", "topic", "topic_name", "partition_index", "index", "partition", "resource_name", "node_id", "broker_id")


def labels(values):
    """Returns a label for each list element: its identifying field if there is one, otherwise its index."""
    if all(isinstance(v, dict) for v in values):
        for key in KEYS:
            found = [v.get(key) for v in values]
            if all(f is not None for f in found) and len(set(found)) == len(found):
                return [str(f) for f in found]
    return [str(i) for i in range(len(values))]


def flat(value, path=""):
    """Yields (path, value) for every leaf. Lists must already be sorted."""
    if isinstance(value, dict):
        for key, inner in value.items():
            yield from flat(inner, f"{path}.{key}" if path else key)
    elif isinstance(value, list):
        yield f"{path}[]#", len(value)
        for label, inner in zip(labels(value), value):
            yield from flat(inner, f"{path}[{label}]")
    else:
        yield path, value


def rules(name):
    """Yields the rows of a rule file. Columns are separated by ' | ', and '#' starts a comment."""
    for line in (HERE / name).read_text(encoding="utf-8").splitlines():
        if line.strip() and not line.startswith("#"):
            yield [column.strip() for column in line.split(" | ")]


def bare(path):
    return re.sub(r"\[[^\]]*\]", "[]", path)


class Comparator:
    def __init__(self, differences=Broker.DIFFERENCES):
        self.masks = [(api, re.compile(path)) for api, path, _reason in rules("masks.txt")]
        for api, path in self.masks:
            assert not path.search("error_code"), f"{api}: error codes are never masked"
        rows = [row for name in differences for row in rules(name)]
        self.intended = [(api, re.compile(case), re.compile(path), reason) for api, case, path, reason in rows]
        self.used = set()

    def masked(self, api, path):
        return any(a in ("*", api) and p.fullmatch(bare(path)) for a, p in self.masks)

    def explained(self, api, case, path):
        for i, (a, c, p, _) in enumerate(self.intended):
            if a in ("*", api) and c.fullmatch(case) and (p.fullmatch(bare(path)) or p.fullmatch(path)):
                self.used.add(i)
                return True
        return False

    def compare(self, api, case, theirs, ours):
        """Returns the (unexplained, explained) differences as lists of lines."""
        leaves = [dict(flat(self.without_masked(api, side, ""))) for side in (theirs, ours)]
        bad, explained = [], []
        for path in sorted(set(leaves[0]) | set(leaves[1])):
            a, b = leaves[0].get(path, "absent"), leaves[1].get(path, "absent")
            if a != b:
                line = f"{path}: Kafka {a!r:.120}, Tailwater {b!r:.120}"
                (explained if self.explained(api, case, path) else bad).append(line)
        return bad, explained

    def without_masked(self, api, value, path):
        if isinstance(value, dict):
            inner = {k: (v, f"{path}.{k}" if path else k) for k, v in value.items()}
            return {k: self.without_masked(api, v, p) for k, (v, p) in inner.items() if not self.masked(api, p)}
        if isinstance(value, list):
            return sorted((self.without_masked(api, v, f"{path}[]") for v in value), key=repr)
        return value


def check_case(comparator, pair, key, version, case):
    """Sends a case to Kafka and to Tailwater. Returns the (unexplained, explained) differences as lists of lines."""
    outcomes = []
    for broker in pair:
        response = broker.outcome(key, version, case)
        broker.name_ids()
        names = {topic_id: name for name, topic_id in broker.ids.items()}
        outcomes.append(normalize(response, names, broker.producers))
    return comparator.compare(APIS[key]["name"], case.name, *outcomes)


def common_versions(kafka, ours, key):
    """Returns the versions of an API that both brokers advertise and that messages.txt describes."""
    our_first, our_last = ours.advertised()[key]
    _, their_last = kafka.advertised()[key]
    return range(max(our_first, min(APIS[key]["request"])), min(our_last, their_last) + 1)


def with_wrong_error_code(value):
    """Returns the response with its first error code incremented, to check that the comparison detects it."""
    if isinstance(value, dict):
        out, done = {}, False
        for k, v in value.items():
            out[k] = v + 1 if k == "error_code" and not done else v if done else with_wrong_error_code(v)
            done = done or out[k] != v
        return out
    if isinstance(value, list) and value:
        return [with_wrong_error_code(value[0])] + value[1:]
    return value
