"""Differential test cases for share groups (KIP-932). A case that changes a group has its own."""

import base64
import itertools
import uuid

from system.differential.case import Case as bad
from system.differential.case import good
from system.differential.cases import T0, create, produce
from system.differential.groups import (  # the topic has batches of 4, 3 and 3 records
    STABLE_GROUP,
    TOPIC,
    UNKNOWN_TOPIC_ID,
)
from system.harness.batches import batch
from system.harness.waiting import wait_until

QUEUE = "d-queue"  # a stable share group with one member
MEMBER, OTHER_MEMBER = (base64.urlsafe_b64encode(uuid.UUID(int=n).bytes).decode().rstrip("=") for n in (11, 12))
GAP, ACCEPT, RELEASE, REJECT, RENEW = range(5)


def new_name(ctx):
    return f"d-group-{next(ctx.__dict__.setdefault('group_numbers', itertools.count()))}"


def alter_request(group, topic=TOPIC, partition=0, offset=0):
    return {
        "group_id": group,
        "topics": [{"topic_name": topic, "partitions": [{"partition_index": partition, "start_offset": offset}]}],
    }


def offsets_request(group, topic=TOPIC, partition=0):
    return {"groups": [{"group_id": group, "topics": topic and [{"topic_name": topic, "partitions": [partition]}]}]}


def new_group(ctx, offset=0, topic=TOPIC):
    """Creates an empty share group that starts at `offset`."""
    ctx.last_group = new_name(ctx)
    start_at(ctx, ctx.last_group, offset, topic)
    return ctx.last_group


def start_at(ctx, group, offset, topic=TOPIC):
    def has_offset():
        ctx.call(91, 0, alter_request(group, topic, offset=offset))
        return any(
            it["partitions"][0]["start_offset"] == offset
            for it in ctx.call(90, 0, offsets_request(group, topic))["groups"][0]["topics"]
        )

    wait_until(f"{ctx.name} has {group}", has_offset)


def heartbeat_request(group, member=MEMBER, epoch=0, topics=(TOPIC,), **more):
    return {"group_id": group, "member_id": member, "member_epoch": epoch, "subscribed_topic_names": topics, **more}


def joined(ctx):
    """Joins QUEUE, again if the session has expired, and returns the member's epoch once it has its assignment."""

    def assigned_epoch():
        response = ctx.call(76, 1, heartbeat_request(QUEUE))
        return (response["assignment"] or {}).get("topic_partitions") and response["member_epoch"]

    return wait_until(f"{ctx.name} assigns the partition", assigned_epoch)


def in_queue(value):
    return lambda v, ctx: joined(ctx) and value


def set_up(ctx):
    new_group(ctx)


HEARTBEAT = [
    good("no change", lambda v, ctx: heartbeat_request(QUEUE, epoch=joined(ctx), topics=None)),
    good("joins again", in_queue(heartbeat_request(QUEUE))),
    good("subscribes to an unknown topic", lambda v, ctx: heartbeat_request(new_name(ctx), topics=["d-nowhere"])),
    bad("a later epoch", in_queue(heartbeat_request(QUEUE, epoch=99))),
    bad("a negative epoch", in_queue(heartbeat_request(QUEUE, epoch=-2))),
    bad("an unknown member", in_queue(heartbeat_request(QUEUE, OTHER_MEMBER, 1))),
    bad("an unknown member leaves", in_queue(heartbeat_request(QUEUE, OTHER_MEMBER, -1))),
    bad("an unknown group", lambda v, ctx: heartbeat_request("d-nowhere", epoch=1)),
    bad("a classic group", lambda v, ctx: heartbeat_request(STABLE_GROUP)),
    bad("no group ID", lambda v, ctx: heartbeat_request("")),
    bad("no member ID", lambda v, ctx: heartbeat_request(QUEUE, "")),
    bad("no topics", lambda v, ctx: heartbeat_request(QUEUE, topics=None)),
    bad("an empty rack", lambda v, ctx: heartbeat_request(QUEUE, rack_id="")),
    good("leaves", in_queue(heartbeat_request(QUEUE, epoch=-1))),
]

DESCRIBE = [
    good("a stable group", in_queue({"group_ids": [QUEUE], "include_authorized_operations": True})),
    good("an empty group", lambda v, ctx: {"group_ids": [new_group(ctx)]}),
    bad("an unknown group", lambda v, ctx: {"group_ids": ["d-nowhere"]}),
    bad("a classic group", lambda v, ctx: {"group_ids": [STABLE_GROUP]}),
]


def session_request(ctx, group, epoch=0, acknowledged=(), partition=0, topic_id=None, **more):
    """Returns a ShareFetch or ShareAcknowledge. `acknowledged` has tuples of a first offset, a last offset and types."""
    batches = [
        {"first_offset": first, "last_offset": last, "acknowledge_types": types} for first, last, *types in acknowledged
    ]
    return {
        "group_id": group, "member_id": MEMBER, "share_session_epoch": epoch, "max_wait_ms": 5000, "min_bytes": 1,
        "max_bytes": 1 << 20, "max_records": 500, "batch_size": 500,
        "topics": [{"topic_id": topic_id or ctx.id(TOPIC), "partitions": [{"partition_index": partition, "acknowledgement_batches": batches}]}],
        **more,
    }  # fmt: skip


def first_fetch(offset=0, **more):
    return lambda v, ctx: session_request(ctx, new_group(ctx, offset), **more)


def holding(*acknowledged, epoch=1, **more):
    """Returns the second request of a session that holds offsets 0 to 6."""

    def value(v, ctx):
        group = new_group(ctx)
        ctx.requester.call(78, v, session_request(ctx, group, max_records=7))
        return session_request(ctx, group, epoch, acknowledged, **more)

    return value


def remaining(v, ctx):
    """Returns each offset that the session's next fetch acquires, with its delivery count."""
    response = ctx.requester.call(78, v, session_request(ctx, ctx.last_group, 2))
    ranges = [it for topic in response["responses"] for it in topic["partitions"][0]["acquired_records"]]
    return {
        str(offset): it["delivery_count"]
        for it in ranges
        for offset in range(it["first_offset"], it["last_offset"] + 1)
    }


def at_lock_limit(v, ctx):
    """Returns the second fetch of a session that holds the default limit of 2,000 records."""
    topic = "d-many"
    ctx.call(19, 5, create(topic)(5, ctx))
    ctx.wait_for_leaders([topic])
    for _ in range(3):
        ctx.call(0, 9, produce(topic, batch([b"v"] * 1000, T0))(9, ctx))
    group = new_group(ctx, topic=topic)
    ctx.requester.call(78, v, session_request(ctx, group, topic_id=ctx.id(topic), max_records=2000))
    return session_request(ctx, group, 1, topics=[], max_wait_ms=200)


def empty_session(number, epoch=0):
    return {"group_id": f"d-session-{number}", "member_id": MEMBER, "share_session_epoch": epoch}


def at_session_limit(v, ctx):
    ctx.sessions = next(
        number for number in range(2001) if ctx.requester.call(78, v, empty_session(number))["error_code"]
    )
    return empty_session(ctx.sessions)


def close_sessions(v, ctx):
    return max(ctx.requester.call(78, v, empty_session(number, -1))["error_code"] for number in range(ctx.sessions))


# For both ShareFetch and ShareAcknowledge.
BAD_ACKNOWLEDGEMENTS = [
    bad("a wrong epoch", holding((0, 6, ACCEPT), epoch=5)),
    bad("no session", holding((0, 6, ACCEPT), member_id=OTHER_MEMBER)),
    bad("closes an unknown session", holding(epoch=-1, member_id=OTHER_MEMBER)),
    bad("acknowledges in the first request", first_fetch(acknowledged=[(0, 3, ACCEPT)])),
    bad("records that are not held", holding((50, 60, ACCEPT))),
    bad("more records than are held", holding((0, 50, ACCEPT))),
    bad("overlapping ranges", holding((0, 3, ACCEPT), (2, 5, ACCEPT))),
    bad("descending ranges", holding((4, 6, ACCEPT), (0, 3, ACCEPT))),
    bad("a reversed range", holding((3, 0, ACCEPT))),
    bad("no type", holding((0, 3))),
    bad("too few types", holding((0, 3, ACCEPT, ACCEPT))),
    bad("an unknown type", holding((0, 3, 9))),
    bad("renews without the flag", holding((0, 3, RENEW))),
    bad("no group ID", holding(group_id=None)),
    bad("no member ID", holding(member_id=None)),
]
NO_FETCH = {"max_wait_ms": 0, "min_bytes": 0, "max_bytes": 0, "max_records": 0}

FETCH = [
    good("all records", first_fetch()),
    good("whole batches", first_fetch(max_records=5)),
    good("a record limit", first_fetch(max_records=5, share_acquire_mode=1), versions=(2, 99)),
    good("from inside a batch", first_fetch(5)),
    good("at the end", first_fetch(10, max_wait_ms=200)),
    good("accepts and fetches", holding((0, 6, ACCEPT))),
    good("renews", holding((0, 6, RENEW), is_renew_ack=True, **NO_FETCH), versions=(2, 99)),
    bad("renews and fetches", holding((0, 6, RENEW), is_renew_ack=True), versions=(2, 99)),
    bad("too many locks", at_lock_limit, versions=(2, 2)),
    bad("too many sessions", at_session_limit, versions=(2, 2), after=close_sessions),
    bad("an unknown topic", first_fetch(topic_id=UNKNOWN_TOPIC_ID)),
    bad("an unknown partition", first_fetch(partition=7)),
    *BAD_ACKNOWLEDGEMENTS,
]

ACKNOWLEDGE = [
    good("accepts", holding((0, 6, ACCEPT))),
    good("releases", holding((0, 6, RELEASE)), after=remaining),
    good("rejects", holding((0, 6, REJECT)), after=remaining),
    good("a type for each record", holding((0, 3, ACCEPT, RELEASE, REJECT, GAP), (6, 6, RELEASE)), after=remaining),
    good("renews", holding((0, 6, RENEW), is_renew_ack=True), versions=(2, 99), after=remaining),
    good("closes the session", holding((0, 3, ACCEPT), epoch=-1)),
    bad("an unknown topic", holding((0, 3, ACCEPT), topic_id=UNKNOWN_TOPIC_ID)),
    bad("an unknown partition", holding((0, 3, ACCEPT), partition=7)),
    *BAD_ACKNOWLEDGEMENTS,
]


def state_request(ctx, group, topic_id=None, **more):
    # The state epoch must exceed the group's own, which Tailwater takes from the end of its coordinator's log.
    partition = {"partition": 0, "state_epoch": 1_000_000, "leader_epoch": 3, "start_offset": 2, **more}
    return {"group_id": group, "topics": [{"topic_id": topic_id or ctx.id(TOPIC), "partitions": [partition]}]}


def with_state(**more):
    def value(v, ctx):
        group, batch = new_group(ctx), {"first_offset": 4, "last_offset": 5, "delivery_state": 0, "delivery_count": 1}
        for key in (83, 84, 85):
            ctx.call(key, int(key == 85), state_request(ctx, group, state_batches=[batch]))
        return state_request(ctx, group, **more)

    return value


STATE = [
    good("a partition", with_state()),
    bad("an unknown topic", with_state(topic_id=UNKNOWN_TOPIC_ID)),
    bad("an unknown partition", with_state(partition=7)),
    bad("an old state epoch", with_state(state_epoch=7)),
    bad("an old leader epoch", with_state(leader_epoch=1)),
]


def offsets(v, ctx):
    return ctx.call(90, 1, offsets_request(ctx.last_group, None))


DESCRIBE_OFFSETS = [
    good("a partition", lambda v, ctx: offsets_request(new_group(ctx, 4))),
    good("all partitions", lambda v, ctx: offsets_request(new_group(ctx, 4), None)),
    good("another topic", lambda v, ctx: offsets_request(new_group(ctx), "d-two")),
    bad("an unknown topic", lambda v, ctx: offsets_request(new_group(ctx), "d-nowhere")),
    bad("an unknown group", lambda v, ctx: offsets_request("d-nowhere", None)),
]

ALTER_OFFSETS = [
    good("an empty group", lambda v, ctx: alter_request(new_group(ctx), offset=7), after=offsets),
    bad("a group with members", in_queue(alter_request(QUEUE))),
    bad("a classic group", lambda v, ctx: alter_request(STABLE_GROUP)),
    bad("an unknown topic", lambda v, ctx: alter_request(new_group(ctx), "d-nowhere")),
    bad("an unknown partition", lambda v, ctx: alter_request(new_group(ctx), partition=7)),
    bad("no group ID", lambda v, ctx: alter_request("")),
]

DELETE_OFFSETS = [
    good("an empty group", lambda v, ctx: alter_request(new_group(ctx)), after=offsets),
    bad("a group with members", in_queue(alter_request(QUEUE))),
    bad("an unknown group", lambda v, ctx: alter_request("d-nowhere")),
    bad("a topic without offsets", lambda v, ctx: alter_request(new_group(ctx), "d-two")),
    bad("an unknown topic", lambda v, ctx: alter_request(new_group(ctx), "d-nowhere")),
]

CASES = {
    76: HEARTBEAT, 77: DESCRIBE, 78: FETCH, 79: ACKNOWLEDGE, **dict.fromkeys(range(83, 88), STATE),
    90: DESCRIBE_OFFSETS, 91: ALTER_OFFSETS, 92: DELETE_OFFSETS,
}  # fmt: skip
