"""Differential test cases for the APIs that manage replicas, the metadata quorum and features, on a single broker."""

from system.differential import cases
from system.differential.case import Case, good

TOPIC, UNKNOWN = "r-two", "r-nowhere"
METADATA_LOG = "__cluster_metadata"
TIMEOUT = {"timeout_ms": 5000}
PREFERRED, UNCLEAN = 0, 1
UPGRADE, SAFE_DOWNGRADE = 1, 2


def log_dir(topic, partitions, path=None):
    def value(v, ctx):
        own = ctx.call(35, 1, {"topics": []})["results"][0]["log_dir"]
        return {"dirs": [{"path": path or own, "topics": [{"name": topic, "partitions": partitions}]}]}

    return value


LOG_DIRS = [
    good("the current directory", log_dir(TOPIC, [0, 1])),
    Case("no directories", lambda v, ctx: {"dirs": []}),
    Case("an unknown directory", log_dir(TOPIC, [0], "/nowhere")),
    Case("a relative path", log_dir(TOPIC, [0], "nowhere")),
    Case("unknown topic", log_dir(UNKNOWN, [0])),
    Case("unknown partition", log_dir(TOPIC, [7])),
]


def elect(topics, kind=PREFERRED):
    listed = topics and [{"topic": topic, "partitions": partitions} for topic, partitions in topics]
    return lambda v, ctx: {"election_type": kind, "topic_partitions": listed, **TIMEOUT}


ELECT = [
    good("already the leader", elect([(TOPIC, [0, 1])])),
    good("all partitions", elect(None)),
    good("unclean", elect([(TOPIC, [0])], UNCLEAN), versions=(1, 99)),
    Case("an empty list", elect([])),
    Case("a topic without partitions", elect([(TOPIC, [])])),
    Case("unknown topic", elect([(UNKNOWN, [0])])),
    Case("unknown partition", elect([(TOPIC, [0, 7])])),
    Case("a duplicate partition", elect([(TOPIC, [0, 0])])),
    Case("an unknown election type", elect([(TOPIC, [0])], 9), versions=(1, 99)),
]


def reassign(topic, partition, replicas, may_resize=True):
    topics = [{"name": topic, "partitions": [{"partition_index": partition, "replicas": replicas}]}]
    return lambda v, ctx: {"allow_replication_factor_change": may_resize, "topics": topics, **TIMEOUT}


REASSIGN = [
    good("the current replicas", reassign(TOPIC, 0, [1])),
    good("the same replication factor", reassign(TOPIC, 0, [1], may_resize=False), versions=(1, 99)),
    Case("no topics", lambda v, ctx: {"allow_replication_factor_change": True, "topics": [], **TIMEOUT}),
    Case("nothing to cancel", reassign(TOPIC, 0, None)),
    Case("no replicas", reassign(TOPIC, 0, [])),
    Case("an unknown broker", reassign(TOPIC, 0, [1, 7])),
    Case("a negative broker", reassign(TOPIC, 0, [-1])),
    Case("a duplicate broker", reassign(TOPIC, 0, [1, 1])),
    Case("unknown topic", reassign(UNKNOWN, 0, [1])),
    Case("unknown partition", reassign(TOPIC, 7, [1])),
]


def reassignments(topics):
    listed = topics and [{"name": topic, "partition_indexes": partitions} for topic, partitions in topics]
    return lambda v, ctx: {"topics": listed, **TIMEOUT}


REASSIGNMENTS = [
    good("all", reassignments(None)),
    good("one topic", reassignments([(TOPIC, [0, 1])])),
    Case("an empty list", reassignments([])),
    Case("unknown topic", reassignments([(UNKNOWN, [0])])),
    Case("unknown partition", reassignments([(TOPIC, [7])])),
]


def quorum(topic, *partitions):
    return lambda v, ctx: {
        "topics": [{"topic_name": topic, "partitions": [{"partition_index": index} for index in partitions]}]
    }


QUORUM = [
    good("the metadata log", quorum(METADATA_LOG, 0)),
    Case("no topics", lambda v, ctx: {"topics": []}),
    Case("another topic", quorum(TOPIC, 0)),
    Case("another partition", quorum(METADATA_LOG, 1)),
    Case("two partitions", quorum(METADATA_LOG, 0, 1)),
]


def feature(name, level, kind=UPGRADE, validate=False):
    update = {"feature": name, "max_version_level": level, "allow_downgrade": kind != UPGRADE, "upgrade_type": kind}
    return lambda v, ctx: {"feature_updates": [update], "validate_only": validate, **TIMEOUT}


FEATURES = [
    good("the current level", feature("group.version", 1)),
    good("validate only", feature("transaction.version", 2, validate=True), versions=(1, 99)),
    Case("no updates", lambda v, ctx: {"feature_updates": [], **TIMEOUT}),
    Case("an unsupported level", feature("group.version", 9)),
    Case("a negative level", feature("group.version", -1, SAFE_DOWNGRADE)),
    Case("an implicit downgrade", feature("transaction.version", 1)),
    Case("an explicit downgrade", feature("transaction.version", 1, SAFE_DOWNGRADE, validate=True), versions=(1, 99)),
    Case("an unknown feature", feature("no.such.version", 1)),
    Case("an unknown upgrade type", feature("group.version", 1, 9), versions=(1, 99)),
]

# Unregistering the only broker would end the test.
UNREGISTER = [
    good("an unknown broker", lambda v, ctx: {"broker_id": 7}),
    Case("a negative broker", lambda v, ctx: {"broker_id": -1}),
]

UNREGISTER_CONTROLLER = [
    good("an unknown controller", lambda v, ctx: {"controller_id": 7}),
    Case("a negative controller", lambda v, ctx: {"controller_id": -1}),
    Case("a voter", lambda v, ctx: {"controller_id": 1}),
]


def voter(node, cluster_id=None):
    listeners = [{"name": "CONTROLLER", "host": "127.0.0.1", "port": 1}]
    return lambda v, ctx: {
        "cluster_id": cluster_id,
        "voter_id": node,
        "voter_directory_id": cases.UNKNOWN_TOPIC_ID,
        "listeners": listeners,
        **TIMEOUT,
    }


# These change no voters: Kafka's are configured statically, and Tailwater is standalone or has no node 7.
VOTERS = [
    good("a fixed quorum", voter(7)),
    Case("another cluster", voter(7, "AAAAAAAAAAAAAAAAAAAAAQ")),
]

CASES = {
    34: LOG_DIRS,
    43: ELECT,
    45: REASSIGN,
    46: REASSIGNMENTS,
    55: QUORUM,
    57: FEATURES,
    64: UNREGISTER,
    80: VOTERS,
    81: VOTERS,
    94: UNREGISTER_CONTROLLER,
}


def set_up(ctx):
    """Creates the same fixture topic on both brokers."""
    ctx.call(19, 5, cases.create(TOPIC, 2)(5, ctx))
    ctx.wait_for_leaders([TOPIC])
