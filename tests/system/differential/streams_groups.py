"""Differential test cases for streams groups (KIP-1071) and for group and telemetry configurations."""

import itertools

from system.differential.case import Case as bad
from system.differential.case import good
from system.differential.groups import STABLE_GROUP, TOPIC
from system.differential.share_groups import MEMBER, OTHER_MEMBER, new_name
from system.harness.waiting import wait_until

APPLICATION = "d-application"  # a streams group with one member
CLIENT_METRICS, GROUP = 16, 32
BARRIER_VALUES = itertools.count()
NO_DELAY = {"streams.initial.rebalance.delay.ms": "0", "streams.assignment.interval.ms": "0"}
CHANGELOG = {"name": f"{APPLICATION}-store-changelog", "topic_configs": [{"key": "cleanup.policy", "value": "compact"}]}


def set_config(kind, name, key, value):
    return {
        "resources": [{"resource_type": kind, "resource_name": name, "configs": [{"name": key, "value": value}]}],
        "validate_only": True,
    }


def describe_config(kind, name, *keys):
    return {"resources": [{"resource_type": kind, "resource_name": name, "configuration_keys": keys}]}


def configure(ctx, kind, name, values):
    """Sets configurations, and waits until they are in effect."""
    set_and_wait(ctx, kind, name, values)

    # Kafka describes a change before its coordinator has it, but applies it before it describes the next change.
    set_and_wait(ctx, GROUP, "d-barrier", {"streams.acceptable.recovery.lag": str(next(BARRIER_VALUES))})


def set_and_wait(ctx, kind, name, values):
    configs = [{"name": key, "value": value} for key, value in values.items()]
    ctx.call(44, 1, {"resources": [{"resource_type": kind, "resource_name": name, "configs": configs}]})

    def are_set():
        described = ctx.call(32, 4, describe_config(kind, name, *values))["results"][0]["configs"]
        return {config["name"]: config["value"] for config in described} == values

    wait_until(f"{ctx.name} has set {values}", are_set)


def topology(epoch=0, **more):
    return {"epoch": epoch, "subtopologies": [{"subtopology_id": "0", "source_topics": ["d-two"], **more}]}


def join_request(group, **more):
    return {
        "group_id": group, "member_id": MEMBER, "rebalance_timeout_ms": 60_000, "topology": topology(), "process_id": "process",
        "active_tasks": [], "standby_tasks": [], "warmup_tasks": [], "client_tags": [], **more,
    }  # fmt: skip


def joined(ctx):
    """Joins APPLICATION, again if the session has expired, and returns the member's epoch once it has its tasks."""

    def assigned_epoch():
        response = ctx.call(88, 0, join_request(APPLICATION, topology=topology(state_changelog_topics=[CHANGELOG])))
        return response["active_tasks"] and response["member_epoch"]

    return wait_until(f"{ctx.name} assigns the tasks", assigned_epoch)


def heartbeat(**more):
    return lambda v, ctx: {
        "group_id": APPLICATION,
        "member_id": MEMBER,
        "member_epoch": joined(ctx),
        "rebalance_timeout_ms": -1,
        **more,
    }


def join(configs=None, **more):
    def value(v, ctx):
        group = ctx.last_group = new_name(ctx)
        configure(ctx, GROUP, group, NO_DELAY | (configs or {}))
        return join_request(group, **more)

    return value


def after_static_join(*, departs=False, **more):
    """Returns a request to a new group whose MEMBER is static. The request joins, unless `more` has another epoch."""

    def value(v, ctx):
        first = join(instance_id="first")(v, ctx)
        ctx.call(88, v, first)
        if departs:
            ctx.call(88, v, {**first, "member_epoch": -2, "topology": None})
        return {**first, "topology": None if more.get("member_epoch") else first["topology"], **more}

    return value


def last_group(v, ctx):
    return ctx.call(89, 1, {"group_ids": [ctx.last_group]})["groups"]


def set_up(ctx):
    configure(ctx, GROUP, APPLICATION, NO_DELAY)
    configure(ctx, CLIENT_METRICS, "d-metrics", {"interval.ms": "60000"})


TASKS = [{"subtopology_id": "0", "partitions": [0]}]
OWNED_TASKS = [{"subtopology_id": "0", "partitions": [0, 1]}]
OFFSETS = [{"subtopology_id": subtopology, "partition": 1, "offset": 7} for subtopology in ("0", "obsolete")]
TAGS = {"streams.rack.aware.assignment.tags": "zone,floor"}
INTERVALS = {"streams.task.offset.interval.ms": "20000", "streams.acceptable.recovery.lag": "5000000000"}
HEARTBEAT = [
    good("joins", join()),
    good("no change", heartbeat()),
    good("a missing source topic", join(topology=topology(source_topics=["d-nowhere"]))),
    good(
        "topics that are not copartitioned",
        join(topology=topology(source_topics=["d-two", TOPIC], copartition_groups=[{"source_topics": [0, 1]}])),
    ),
    bad("a later epoch", heartbeat(member_epoch=99)),
    bad("an unknown member", heartbeat(member_id=OTHER_MEMBER)),
    bad("an unknown group", heartbeat(group_id="d-nowhere")),
    bad("a topology after joining", heartbeat(topology=topology())),
    bad("only active tasks", heartbeat(active_tasks=TASKS)),
    bad(
        "an unknown task",
        heartbeat(active_tasks=[{"subtopology_id": "9", "partitions": [0]}], standby_tasks=[], warmup_tasks=[]),
    ),
    bad("another topology", lambda v, ctx: joined(ctx) and join_request(APPLICATION, member_id=OTHER_MEMBER)),
    bad("a classic group", join(group_id=STABLE_GROUP)),
    bad("no member ID", join(member_id="")),
    bad("no topology", join(topology=None)),
    bad("no rebalance timeout", join(rebalance_timeout_ms=-1)),
    bad("joins with tasks", join(active_tasks=TASKS)),
    good("a static member", join(instance_id="first"), after=last_group),
    good("a static member departs", after_static_join(member_epoch=-2), after=last_group),
    good("a static member leaves", after_static_join(member_epoch=-1), after=last_group),
    good("a successor", after_static_join(departs=True, member_id=OTHER_MEMBER), after=last_group),
    good("a successor with the same ID", after_static_join(departs=True), after=last_group),
    good(
        "a successor in another process",
        after_static_join(departs=True, member_id=OTHER_MEMBER, process_id="other"),
        after=last_group,
    ),
    good("a static member joins again", after_static_join()),
    bad("an instance ID in use", after_static_join(member_id=OTHER_MEMBER)),
    bad("a fenced instance", after_static_join(member_id=OTHER_MEMBER, member_epoch=2)),
    bad("a fenced instance departs", after_static_join(member_id=OTHER_MEMBER, member_epoch=-2)),
    bad("an unknown instance", after_static_join(instance_id="other", member_epoch=2)),
    bad("a departed member", after_static_join(departs=True, member_epoch=2)),
    bad("departs without an instance ID", heartbeat(member_epoch=-2)),
    bad("an empty instance ID", join(instance_id="")),
    good("joins with task offsets", join(task_offsets=OFFSETS)),
    good(
        "task offsets",
        after_static_join(member_epoch=2, active_tasks=OWNED_TASKS, task_offsets=OFFSETS, task_end_offsets=OFFSETS[:1]),
        after=last_group,
    ),
    bad("duplicate task offsets", join(task_offsets=OFFSETS * 2)),
    good("configured intervals", join(INTERVALS)),
    good("a missing client tag", join(TAGS, client_tags=[{"key": "zone", "value": "a"}])),
    bad("a source pattern", join(topology=topology(source_topic_regex=["d-.*"]))),
    bad("a huge topology", join(topology=topology(source_topics=[f"d-source-{number}" for number in range(3000)]))),
    bad("an invalid topic name", join(topology=topology(source_topics=["not a name"]))),
    bad("a broker's internal topic", join(topology=topology(source_topics=["__consumer_offsets"]))),
    bad(
        "a changelog with a partition count",
        join(topology=topology(state_changelog_topics=[{**CHANGELOG, "partitions": 3}])),
    ),
    bad(
        "a repartition topic that nothing writes",
        join(topology=topology(repartition_source_topics=[{"name": "d-unwritten"}])),
    ),
    good("leaves", heartbeat(member_epoch=-1)),
]

DESCRIBE = [
    good(
        "a stable group",
        lambda v, ctx: joined(ctx) and {"group_ids": [APPLICATION], "include_authorized_operations": True},
    ),
    bad("an unknown group", lambda v, ctx: {"group_ids": ["d-nowhere"]}),
    bad("a classic group", lambda v, ctx: {"group_ids": [STABLE_GROUP]}),
    good(
        "topology descriptions",
        lambda v, ctx: joined(ctx) and {"group_ids": [APPLICATION, "d-nowhere"], "include_topology_description": True},
    ),
]


def description(group):
    source = {"name": "source", "node_type": 1, "source_topics": ["d-two"], "successors": ["store"]}
    processor = {"name": "store", "node_type": 2, "stores": ["counts"]}
    graph = {
        "subtopologies": [{"subtopology_id": "0", "nodes": [source, processor]}],
        "global_stores": [{"source": source, "processor": processor}],
    }
    return lambda v, ctx: joined(ctx) and {"group_id": group, "member_id": MEMBER, "topology_description": graph}


UPDATE_DESCRIPTION = [
    good("a member", description(APPLICATION)),
    bad("an unknown group", description("d-nowhere")),
    bad("no group ID", description("")),
]

GROUP_KEYS = """consumer.heartbeat.interval.ms consumer.session.timeout.ms share.auto.offset.reset share.delivery.count.limit
share.heartbeat.interval.ms share.isolation.level share.partition.max.record.locks share.record.lock.duration.ms
share.renew.acknowledge.enable share.session.timeout.ms streams.heartbeat.interval.ms streams.initial.rebalance.delay.ms
streams.num.standby.replicas streams.session.timeout.ms streams.assignor.name streams.rack.aware.assignment.tags
streams.acceptable.recovery.lag streams.num.warmup.replicas streams.task.offset.interval.ms""".split()
DESCRIBE_CONFIGS = [
    good("a group", lambda v, ctx: describe_config(GROUP, APPLICATION, *GROUP_KEYS)),
    good(
        "a subscription", lambda v, ctx: describe_config(CLIENT_METRICS, "d-metrics", "interval.ms", "match", "metrics")
    ),
    bad("a group without a name", lambda v, ctx: describe_config(GROUP, "")),
]


def setting(case, kind, key, value):
    return case(f"{key}={value}", lambda v, ctx: set_config(kind, "d-checked", key, value))


ALTER_CONFIGS = [
    setting(good, GROUP, "share.auto.offset.reset", "by_duration:PT1H"),
    setting(good, GROUP, "share.isolation.level", "read_committed"),
    setting(good, CLIENT_METRICS, "match", "client_id=shop-.*"),
    setting(bad, GROUP, "share.auto.offset.reset", "none"),
    setting(bad, GROUP, "share.record.lock.duration.ms", "1000"),
    setting(bad, GROUP, "share.partition.max.record.locks", "1000000"),
    setting(bad, GROUP, "share.delivery.count.limit", "many"),
    setting(bad, GROUP, "streams.num.standby.replicas", "9"),
    setting(good, GROUP, "streams.assignor.name", "sticky"),
    setting(bad, GROUP, "streams.assignor.name", "other"),
    setting(good, GROUP, "streams.rack.aware.assignment.tags", "zone, floor"),
    setting(bad, GROUP, "streams.rack.aware.assignment.tags", "zone,zone"),
    setting(bad, GROUP, "streams.rack.aware.assignment.tags", "zone,,floor"),
    setting(good, GROUP, "streams.num.warmup.replicas", "20"),
    setting(bad, GROUP, "streams.num.warmup.replicas", "21"),
    setting(bad, GROUP, "streams.task.offset.interval.ms", "1000"),
    setting(bad, GROUP, "streams.acceptable.recovery.lag", "-1"),
    setting(bad, GROUP, "no.such.key", "1"),
    setting(bad, CLIENT_METRICS, "interval.ms", "1"),
    setting(bad, CLIENT_METRICS, "match", "colour=red"),
]

LIST_CONFIG_RESOURCES = [
    good("subscriptions", lambda v, ctx: {"resource_types": [CLIENT_METRICS]}),
    good("groups", lambda v, ctx: {"resource_types": [GROUP]}, versions=(1, 99)),
    bad("an unknown type", lambda v, ctx: {"resource_types": [99]}, versions=(1, 99)),
]

CASES = {
    88: HEARTBEAT,
    89: DESCRIBE,
    93: UPDATE_DESCRIPTION,
    32: DESCRIBE_CONFIGS,
    44: ALTER_CONFIGS,
    74: LIST_CONFIG_RESOURCES,
}
