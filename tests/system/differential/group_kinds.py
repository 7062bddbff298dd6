"""Differential test cases that send each administrative request to each kind of group, in each notable state.

Every case builds its own group. Besides the response, it compares how the group is listed and which offsets it has
afterwards. The static member of a group has the ID MEMBER, unless it uses the classic protocol.
"""

from system.differential import groups, share_groups, streams_groups
from system.differential.case import Case
from system.differential.groups import TOPIC
from system.differential.share_groups import MEMBER, OTHER_MEMBER
from system.harness.waiting import wait_until

INSTANCE = "instance"
STATIC_LEAVE = -2
GROUP_CONFIGS = (
    "consumer.assignment.interval.ms",
    "streams.assignment.interval.ms",
    "streams.initial.rebalance.delay.ms",
)


def succeeded(response):
    assert response["error_code"] == 0, response
    return response


def offsets_only(ctx, group):
    ctx.call(8, 9, groups.commit_request(ctx, group))


def classic_member(ctx, group):
    joined = succeeded(ctx.call(11, 9, groups.join_request(group, instance=INSTANCE)))
    succeeded(ctx.call(14, 5, groups.sync_request(group, joined["generation_id"], joined["member_id"])))
    return joined["member_id"]


def classic(ctx, group):
    offsets_only(ctx, group)
    return classic_member(ctx, group)


def empty_classic(ctx, group):
    ctx.call(13, 5, {"group_id": group, "members": [{"member_id": classic(ctx, group)}]})


def consumer_heartbeat(ctx, group, epoch, member=MEMBER, instance=INSTANCE, **more):
    request = {"group_id": group, "member_id": member, "member_epoch": epoch, "instance_id": instance}
    if epoch == 0:
        request |= {"subscribed_topic_names": [TOPIC], "topic_partitions": []}
    return succeeded(ctx.call(68, 1, {**request, "rebalance_timeout_ms": 60_000, **more}))


def consumer(ctx, group):
    offsets_only(ctx, group)
    return consumer_heartbeat(ctx, group, 0)["member_epoch"]


def revoking_consumer(ctx, group):
    """The member has subscribed to another topic, and has yet to give up its partition."""
    consumer_heartbeat(ctx, group, consumer(ctx, group), subscribed_topic_names=["d-two"])


def consumer_that_left(epoch):
    return lambda ctx, group: consumer(ctx, group) and consumer_heartbeat(ctx, group, epoch)


def mixed(ctx, group):
    """The static member uses the classic protocol, and the dynamic MEMBER the consumer protocol."""
    classic(ctx, group)
    consumer_heartbeat(ctx, group, 0, instance=None, subscribed_topic_names=["d-two"])


def streams(ctx, group):
    offsets_only(ctx, group)
    request = streams_groups.join_request(
        group, instance_id=INSTANCE, topology=streams_groups.topology(source_topics=[TOPIC])
    )
    succeeded(ctx.call(88, 1, request))


def streams_that_left(epoch):
    def build(ctx, group):
        streams(ctx, group)
        request = {"group_id": group, "member_id": MEMBER, "member_epoch": epoch, "instance_id": INSTANCE}
        succeeded(ctx.call(88, 1, request))

    return build


def empty_share(ctx, group):
    share_groups.start_at(ctx, group, 3)


def share(ctx, group):
    empty_share(ctx, group)

    def is_assigned():
        response = ctx.call(76, 1, share_groups.heartbeat_request(group))
        return (response["assignment"] or {}).get("topic_partitions")

    wait_until(f"{ctx.name} assigns the partition", is_assigned)


KINDS = {
    "no group": lambda ctx, group: None,
    "offsets only": offsets_only,
    "classic": classic,
    "empty classic": empty_classic,
    "consumer": consumer,
    "revoking consumer": revoking_consumer,
    "departed consumer": consumer_that_left(STATIC_LEAVE),
    "empty consumer": consumer_that_left(-1),
    "mixed": mixed,
    "streams": streams,
    "departed streams": streams_that_left(STATIC_LEAVE),
    "empty streams": streams_that_left(-1),
    "share": share,
    "empty share": empty_share,
}


def remove(*members):
    """Returns a LeaveGroup request for pairs of a member ID and an instance ID."""
    entries = [{"member_id": member, "group_instance_id": instance} for member, instance in members]
    return lambda ctx, group: {"group_id": group, "members": entries}


def describe(ctx, group):
    return {"groups": [group], "group_ids": [group], "include_authorized_operations": True}


# The name, API key and request of each operation.
OPERATIONS = [
    ("remove by instance ID", 13, remove(("", INSTANCE))),
    ("remove by member ID", 13, remove((MEMBER, None))),
    ("remove with the wrong member ID", 13, remove((OTHER_MEMBER, INSTANCE))),
    ("remove strangers", 13, remove(("", "nobody"), (OTHER_MEMBER, None))),
    ("describe as a classic group", 15, describe),
    ("describe as a consumer group", 69, describe),
    ("describe as a share group", 77, describe),
    ("describe as a streams group", 89, describe),
    ("delete", 42, lambda ctx, group: {"groups_names": [group]}),
    ("list offsets", 9, lambda ctx, group: groups.fetch_request(ctx, group)),
    ("alter offsets", 8, lambda ctx, group: groups.commit_request(ctx, group, offset=5)),
    ("delete offsets", 47, lambda ctx, group: groups.delete_offsets(group)(0, ctx)),
    ("delete offsets of another topic", 47, lambda ctx, group: groups.delete_offsets(group, "d-again")(0, ctx)),
    ("list share offsets", 90, lambda ctx, group: share_groups.offsets_request(group)),
    ("alter share offsets", 91, lambda ctx, group: share_groups.alter_request(group, offset=5)),
    ("delete share offsets", 92, lambda ctx, group: {"group_id": group, "topics": [{"topic_name": TOPIC}]}),
    (
        "describe configs",
        32,
        lambda ctx, group: streams_groups.describe_config(streams_groups.GROUP, group, *GROUP_CONFIGS),
    ),
]


def case(kind, operation, request):
    group = f"d-kind {kind}, {operation}"

    def value(version, ctx):
        # Without these delays, Kafka computes each assignment at once.
        streams_groups.configure(ctx, streams_groups.GROUP, group, dict.fromkeys(GROUP_CONFIGS, "0"))
        KINDS[kind](ctx, group)
        return request(ctx, group)

    def after(version, ctx):
        listed = [entry for entry in ctx.call(16, 5, {})["groups"] if entry["group_id"] == group]
        return {"listed": listed, "offsets": ctx.call(9, 9, groups.fetch_request(ctx, group, None))["groups"]}

    return Case(f"{kind}: {operation}", value, after=after)
