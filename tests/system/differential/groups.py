"""Differential test cases for the consumer group and offset APIs, at every version.

Member IDs are random, so a case that needs one first joins the group on the broker under test.
"""

import struct
import uuid

from system.differential.case import Case as bad
from system.differential.case import good
from system.harness.waiting import wait_until

UNKNOWN_TOPIC_ID = uuid.UUID("11111111-2222-4333-8444-555555555555")
TOPIC = "d-log"
LONG = 1_700_000  # ms: long enough that no session expires during the run
STABLE_GROUP = "d-settled"  # a stable group with one member and committed offsets

# ConsumerProtocolSubscription and ConsumerProtocolAssignment, version 0.
SUBSCRIPTION = struct.pack(">hih", 0, 1, len(TOPIC)) + TOPIC.encode() + struct.pack(">i", -1)
ASSIGNMENT = struct.pack(">hih", 0, 1, len(TOPIC)) + TOPIC.encode() + struct.pack(">iii", 1, 0, -1)


def join_request(group, member="", kind="consumer", protocols=("range",), session=LONG, instance=None):
    return {
        "group_id": group, "session_timeout_ms": session, "rebalance_timeout_ms": LONG, "member_id": member,
        "group_instance_id": instance, "protocol_type": kind, "reason": "cases",
        "protocols": [{"name": name, "metadata": SUBSCRIPTION} for name in protocols],
    }  # fmt: skip


def joined(ctx, group):
    """Joins the group, once per group and broker. Returns (generation, member ID)."""
    members = ctx.__dict__.setdefault("members", {})
    if group not in members:
        response = ctx.call(11, 3, join_request(group))
        assert response["error_code"] == 0, response
        members[group] = (response["generation_id"], response["member_id"])
    return members[group]


def synced(ctx, group):
    generation, member = joined(ctx, group)
    done = ctx.__dict__.setdefault("synced", set())
    if group not in done:
        response = ctx.call(14, 3, sync_request(group, generation, member))
        assert response["error_code"] == 0, response
        done.add(group)
    return generation, member


def sync_request(group, generation, member, kind="consumer", name="range"):
    return {
        "group_id": group, "generation_id": generation, "member_id": member, "protocol_type": kind, "protocol_name": name,
        "assignments": [{"member_id": member, "assignment": ASSIGNMENT}],
    }  # fmt: skip


def commit_request(
    ctx, group, generation=-1, member="", topic=TOPIC, partition=0, offset=3, metadata="note", known=None
):
    part = {
        "partition_index": partition,
        "committed_offset": offset,
        "committed_leader_epoch": 0,
        "committed_metadata": metadata,
    }
    return {
        "group_id": group, "generation_id_or_member_epoch": generation, "member_id": member, "retention_time_ms": -1,
        "topics": [{"name": topic, "topic_id": known or ctx.id(topic), "partitions": [part]}],
    }  # fmt: skip


def fetch_request(ctx, group, topics=((TOPIC, (0,)),), known=None, member=None, epoch=-1, stable=False):
    requested = None
    if topics is not None:
        requested = [{"name": t, "topic_id": known or ctx.id(t), "partition_indexes": list(p)} for t, p in topics]
    one = {"group_id": group, "member_id": member, "member_epoch": epoch, "topics": requested}
    return {"group_id": group, "topics": requested, "groups": [one], "require_stable": stable}


def set_up(ctx):
    """Waits until all group coordinators have loaded, and creates the fixture group."""

    def is_ready():
        if ctx.call(10, 3, {"key": STABLE_GROUP, "key_type": 0})["error_code"]:
            return False
        # A loading Kafka coordinator responds to any heartbeat with error code 0.
        # Fifty group IDs with consecutive hashes cover every coordinator partition.
        beats = ({"group_id": f"d-probe-{chr(65 + i)}", "generation_id": 1, "member_id": "x"} for i in range(50))
        return all(ctx.call(12, 3, beat)["error_code"] not in (0, 14, 15, 16) for beat in beats)

    wait_until(f"{ctx.name} has a coordinator", is_ready)
    generation, member = synced(ctx, STABLE_GROUP)
    ctx.call(8, 9, commit_request(ctx, STABLE_GROUP, generation, member))


FIND = [
    good("a group", lambda v, ctx: {"key": "d-any", "key_type": 0, "coordinator_keys": ["d-any"]}),
    good("two groups", lambda v, ctx: {"key_type": 0, "coordinator_keys": ["d-any", "d-other"]}, versions=(4, 99)),
    bad("an empty name", lambda v, ctx: {"key": "", "key_type": 0, "coordinator_keys": [""]}),
    bad(
        "an unknown key type",
        lambda v, ctx: {"key": "d-any", "key_type": 9, "coordinator_keys": ["d-any"]},
        versions=(1, 99),
    ),
]


def rejoin(v, ctx):
    group = f"d-again-{v}"
    response = ctx.call(11, v, join_request(group))
    return join_request(group, response["member_id"])


JOIN = [
    good("the first join", lambda v, ctx: join_request(f"d-join-{v}")),
    good("rejoin with the assigned member ID", rejoin, versions=(4, 99)),
    good("static", lambda v, ctx: join_request(f"d-static-{v}", instance="i"), versions=(5, 99)),
    good(
        "a Connect worker",
        lambda v, ctx: join_request(f"d-connect-{v}", kind="connect", protocols=("default",)),
        versions=(0, 3),
    ),
    bad("an unknown member", lambda v, ctx: join_request(STABLE_GROUP, "nobody")),
    bad("an unknown member and group", lambda v, ctx: join_request(f"d-nobody-{v}", "nobody")),
    bad("another protocol type", lambda v, ctx: join_request(STABLE_GROUP, kind="connect")),
    bad("another assignor", lambda v, ctx: join_request(STABLE_GROUP, protocols=("sticky",))),
    bad("no assignor", lambda v, ctx: join_request(f"d-none-{v}", protocols=())),
    bad("no protocol type", lambda v, ctx: join_request(f"d-typeless-{v}", kind="")),
    bad("session timeout too short", lambda v, ctx: join_request(f"d-short-{v}", session=10)),
    bad("session timeout too long", lambda v, ctx: join_request(f"d-long-{v}", session=2_000_000)),
    bad("an empty group ID", lambda v, ctx: join_request("")),
]

SYNC = [
    good("the leader", lambda v, ctx: sync_request(f"d-sync-{v}", *joined(ctx, f"d-sync-{v}"))),
    good("a repeated request", lambda v, ctx: sync_request(f"d-sync-{v}", *joined(ctx, f"d-sync-{v}"))),
    bad("an unknown member", lambda v, ctx: sync_request(STABLE_GROUP, 1, "nobody")),
    bad("an unknown group", lambda v, ctx: sync_request("d-nowhere", 1, "nobody")),
    bad("a wrong generation", lambda v, ctx: sync_request(STABLE_GROUP, 9, joined(ctx, STABLE_GROUP)[1])),
    bad(
        "a wrong protocol type",
        lambda v, ctx: sync_request(STABLE_GROUP, *joined(ctx, STABLE_GROUP), kind="connect"),
        versions=(5, 99),
    ),
    bad(
        "a wrong assignor",
        lambda v, ctx: sync_request(STABLE_GROUP, *joined(ctx, STABLE_GROUP), name="sticky"),
        versions=(5, 99),
    ),
    bad(
        "no assignor",
        lambda v, ctx: sync_request(STABLE_GROUP, *joined(ctx, STABLE_GROUP), name=None),
        versions=(5, 99),
    ),
    bad("an empty group ID", lambda v, ctx: sync_request("", 1, "nobody")),
]


def heartbeat(group, generation=None, member=None, instance=None):
    def value(v, ctx):
        known = synced(ctx, group) if member is None else (1, member)
        return {
            "group_id": group, "generation_id": generation or known[0], "member_id": known[1], "group_instance_id": instance,
        }  # fmt: skip

    return value


HEARTBEAT = [
    good("a member", heartbeat(STABLE_GROUP)),
    bad("an unknown member", heartbeat(STABLE_GROUP, member="nobody")),
    bad("no member", heartbeat(STABLE_GROUP, member="")),
    bad("a wrong generation", heartbeat(STABLE_GROUP, generation=7)),
    bad("an unknown group", heartbeat("d-nowhere", member="nobody")),
    bad("an unknown instance", heartbeat(STABLE_GROUP, instance="i"), versions=(3, 99)),
    bad("an empty group ID", heartbeat("", member="nobody")),
]


def leave(group, *members):
    def value(v, ctx):
        ids = [joined(ctx, group(v))[1] if m is None else m for m in members]
        return {"group_id": group(v), "member_id": ids[0], "members": [{"member_id": m} for m in ids]}

    return value


LEAVE = [
    good("a member", leave(lambda v: f"d-leave-{v}", None)),
    good("two, one unknown", leave(lambda v: f"d-leave-two-{v}", None, "nobody"), versions=(3, 99)),
    bad("a repeated request", leave(lambda v: f"d-leave-{v}", None)),
    bad("an unknown member", leave(lambda v: STABLE_GROUP, "nobody")),
    bad("an unknown group", leave(lambda v: "d-nowhere", "nobody")),
    bad("an empty group ID", leave(lambda v: "", "nobody")),
]

COMMIT = [
    good("a standalone consumer", lambda v, ctx: commit_request(ctx, "d-simple")),
    good("a group member", lambda v, ctx: commit_request(ctx, STABLE_GROUP, *joined(ctx, STABLE_GROUP))),
    good("without metadata", lambda v, ctx: commit_request(ctx, "d-noteless", metadata=None)),
    bad("an unknown member", lambda v, ctx: commit_request(ctx, STABLE_GROUP, 1, "nobody")),
    bad("a non-member in an active group", lambda v, ctx: commit_request(ctx, STABLE_GROUP)),
    bad("a wrong generation", lambda v, ctx: commit_request(ctx, STABLE_GROUP, 9, joined(ctx, STABLE_GROUP)[1])),
    bad("an unknown member and group", lambda v, ctx: commit_request(ctx, "d-nowhere", 1, "nobody")),
    bad(
        "stale ID of a re-created topic",
        lambda v, ctx: commit_request(ctx, "d-simple", topic="d-again", known=ctx.stale),
        versions=(10, 99),
    ),
    bad(
        "to an unknown topic", lambda v, ctx: commit_request(ctx, "d-simple", topic="d-nowhere", known=UNKNOWN_TOPIC_ID)
    ),
    bad("to an unknown partition", lambda v, ctx: commit_request(ctx, "d-simple", partition=7)),
    bad("metadata too long", lambda v, ctx: commit_request(ctx, "d-simple", metadata="x" * 4097)),
    good("an empty group ID", lambda v, ctx: commit_request(ctx, "")),
]

FETCH = [
    good("one", lambda v, ctx: fetch_request(ctx, STABLE_GROUP)),
    good("all", lambda v, ctx: fetch_request(ctx, STABLE_GROUP, None), versions=(2, 99)),
    good("stable", lambda v, ctx: fetch_request(ctx, STABLE_GROUP, stable=True)),
    good("none committed", lambda v, ctx: fetch_request(ctx, STABLE_GROUP, [("d-two", (0, 1))])),
    good("an unknown group", lambda v, ctx: fetch_request(ctx, "d-nowhere")),
    good("all offsets of an unknown group", lambda v, ctx: fetch_request(ctx, "d-nowhere", None), versions=(2, 99)),
    bad(
        "stale ID of a re-created topic",
        lambda v, ctx: fetch_request(ctx, STABLE_GROUP, [("d-again", (0,))], known=ctx.stale),
        versions=(10, 99),
    ),
    bad(
        "an unknown topic",
        lambda v, ctx: fetch_request(ctx, STABLE_GROUP, [("d-nowhere", (0,))], known=UNKNOWN_TOPIC_ID),
    ),
    bad("an unknown partition", lambda v, ctx: fetch_request(ctx, STABLE_GROUP, [(TOPIC, (7,))])),
    bad(
        "as an unknown member",
        lambda v, ctx: fetch_request(ctx, STABLE_GROUP, member="nobody", epoch=3),
        versions=(9, 99),
    ),
    good("an empty group ID", lambda v, ctx: fetch_request(ctx, "")),
]

DESCRIBE = [
    good("a group", lambda v, ctx: {"groups": [STABLE_GROUP]}),
    good("two groups", lambda v, ctx: {"groups": [STABLE_GROUP, "d-simple"]}),
    good("authorised operations", lambda v, ctx: {"groups": [STABLE_GROUP], "include_authorized_operations": True}),
    bad("an unknown group", lambda v, ctx: {"groups": ["d-nowhere"]}),
    bad(
        "an unknown group's operations", lambda v, ctx: {"groups": ["d-nowhere"], "include_authorized_operations": True}
    ),
    bad("an empty name", lambda v, ctx: {"groups": [""]}),
    bad("none", lambda v, ctx: {"groups": []}),
]


def list_all(v, ctx):
    """Lists all groups, after deleting those that a rejected JoinGroup leaves behind in Kafka but not in Tailwater."""
    names = [f"d-{why}-{version}" for why in ("none", "typeless") for version in range(10)]
    ctx.call(42, 1, {"groups_names": names})
    return {}


LIST = [
    good("all", list_all),
    good("stable groups", lambda v, ctx: {"states_filter": ["Stable"]}, versions=(4, 99)),
    good("a case-insensitive state filter", lambda v, ctx: {"states_filter": ["stable", "EMPTY"]}, versions=(4, 99)),
    good("classic groups", lambda v, ctx: {"types_filter": ["classic"]}, versions=(5, 99)),
    good("consumer protocol groups", lambda v, ctx: {"types_filter": ["Consumer"]}, versions=(5, 99)),
    bad("by an unknown state", lambda v, ctx: {"states_filter": ["Sleepy"]}, versions=(4, 99)),
    bad("by an unknown type", lambda v, ctx: {"types_filter": ["odd"]}, versions=(5, 99)),
]


def empty_group(v, ctx):
    ctx.call(8, 9, commit_request(ctx, f"d-delete-{v}"))
    return {"groups_names": [f"d-delete-{v}"]}


DELETE = [
    good("an empty group", empty_group),
    good("a duplicate group", lambda v, ctx: {"groups_names": ["d-nowhere", "d-nowhere"]}),
    bad("a group with a member", lambda v, ctx: {"groups_names": [STABLE_GROUP]}),
    bad("an unknown group", lambda v, ctx: {"groups_names": ["d-nowhere"]}),
    bad("an empty name", lambda v, ctx: {"groups_names": [""]}),
]


def delete_offsets(group, topic=TOPIC, partition=0):
    return lambda v, ctx: {
        "group_id": group, "topics": [{"name": topic, "partitions": [{"partition_index": partition}]}],
    }  # fmt: skip


OFFSET_DELETE = [
    good("a group without members", delete_offsets("d-noteless")),
    bad("a group subscribed to the topic", delete_offsets(STABLE_GROUP)),
    bad("an unknown group", delete_offsets("d-nowhere")),
    bad("an unknown topic", delete_offsets("d-simple", "d-nowhere")),
    bad("an unknown partition", delete_offsets("d-simple", partition=9)),
    bad("an empty group ID", delete_offsets("")),
]


def new_member(group, epoch=0, **more):
    def value(v, ctx):
        name = group(v) if callable(group) else group
        return {
            "group_id": name, "member_id": f"member-{v}" if v else "", "member_epoch": epoch, "rebalance_timeout_ms": 60_000,
            "subscribed_topic_names": [TOPIC], "topic_partitions": [], **more,
        }  # fmt: skip

    return value


NEW_HEARTBEAT = [
    good("joins", new_member(lambda v: f"d-new-{v}")),
    good(
        "joins with a regex subscription",
        new_member(lambda v: f"d-regex-{v}", subscribed_topic_names=None, subscribed_topic_regex="d-l.g"),
        versions=(1, 99),
    ),
    bad("an unknown member", new_member(lambda v: f"d-new-{v}", epoch=5, member_id="nobody")),
    bad("an unknown group", new_member("d-nowhere", epoch=5, member_id="nobody")),
    bad("leaves an unknown group", new_member("d-nowhere", epoch=-1, member_id="nobody")),
    bad("an invalid member epoch", new_member("d-new-x", epoch=-3)),
    bad("no rebalance timeout", new_member("d-new-x", rebalance_timeout_ms=-1)),
    bad("no subscription", new_member("d-new-x", subscribed_topic_names=None)),
    bad(
        "partitions at a first join",
        new_member("d-new-x", topic_partitions=[{"topic_id": UNKNOWN_TOPIC_ID, "partitions": [0]}]),
    ),
    bad("an unknown assignor", new_member("d-new-x", server_assignor="odd")),
    bad(
        "an invalid regex",
        new_member("d-new-x", subscribed_topic_names=None, subscribed_topic_regex="a("),
        versions=(1, 99),
    ),
    bad("no member id", new_member("d-new-x", member_id=""), versions=(1, 99)),
    bad("an empty group ID", new_member("")),
    bad("a classic group with members", new_member("d-connect-0")),
]

NEW_DESCRIBE = [
    good("a group", lambda v, ctx: {"group_ids": ["d-new-0", "d-new-1"]}),
    good("authorised operations", lambda v, ctx: {"group_ids": ["d-new-1"], "include_authorized_operations": True}),
    bad("an unknown group", lambda v, ctx: {"group_ids": ["d-nowhere"]}),
    bad("a classic group", lambda v, ctx: {"group_ids": [STABLE_GROUP]}),
    bad("an empty name", lambda v, ctx: {"group_ids": [""]}),
]

CASES = {
    10: FIND, 11: JOIN, 14: SYNC, 12: HEARTBEAT, 13: LEAVE, 8: COMMIT, 9: FETCH, 15: DESCRIBE, 16: LIST,
    47: OFFSET_DELETE, 42: DELETE, 68: NEW_HEARTBEAT, 69: NEW_DESCRIBE,
}  # fmt: skip
