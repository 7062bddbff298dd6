"""Differential test cases for the transaction APIs, at every version, for old and new (KIP-890) clients.

Each case has its own transactional ID, which is put into a given state before the request and described afterwards.
"""

from system.differential import cases, groups
from system.differential.case import Case as bad
from system.differential.case import good
from system.differential.producer import (
    LONG,
    STATES,
    T0,
    TOPIC,
    UNKNOWN_PRODUCER_ID,
    UNKNOWN_TXN_ID,
    WRONG,
    Api,
    Producer,
    add_request,
    begun,
    committed,
    init_request,
    opened,
    produce_request,
)  # fmt: skip
from system.harness.batches import batch
from system.harness.waiting import wait_until

AHEAD = T0 + 1_800_000  # later than the transaction markers, which use the broker's clock
READ = "d-txn-read"  # see `fill`
ENDED = "d-txn-ended"  # like READ, with all transactions completed

FIND = [
    good("one", lambda v, ctx: {"key": "d-any", "key_type": 1, "coordinator_keys": ["d-any"]}, versions=(1, 99)),
    good("two", lambda v, ctx: {"key_type": 1, "coordinator_keys": ["d-any", "d-other"]}, versions=(4, 99)),
    good("a group", lambda v, ctx: {"key": "d-any", "key_type": 0, "coordinator_keys": ["d-any"]}),
    bad("an empty id", lambda v, ctx: {"key": "", "key_type": 1, "coordinator_keys": [""]}, versions=(1, 99)),
]


def init(timeout=LONG, name=None, pair=None):
    """Builds an InitProducerId request. `pair` returns the producer ID and epoch to recover with."""
    return lambda v, p: init_request(p.name if name is None else name, timeout, pair(p) if pair else (-1, -1))


def recovering(epoch=0, other=None):
    return init(pair=lambda p: (p.id if other is None else other, p.epoch + epoch))


def reinitialize(v, ctx):
    """Re-initializes the transactional ID, so that both brokers end in the same state whatever they responded."""
    Producer(ctx, f"d-txn-once-{v}")
    return {}


WITH_PAIR = (3, 99)
INIT_API = Api("init")
INIT = [
    good("a new id", lambda v, ctx: init_request(f"d-txn-init-{v}")),
    good("no id", lambda v, ctx: init_request(None)),
    *INIT_API.in_states(init()),
    good("an open transaction, no retry", lambda v, ctx: init_request(opened(ctx, f"d-txn-once-{v}", False).name), after=reinitialize),
    INIT_API.case("no timeout", begun, init(timeout=0)),
    INIT_API.case("a negative timeout", begun, init(timeout=-1)),
    INIT_API.case("the longest timeout", begun, init(timeout=900_000), good),
    INIT_API.case("a timeout too long", begun, init(timeout=900_001)),
    INIT_API.case("an empty id", begun, init(name="")),
    INIT_API.case("a producer id without its epoch", begun, init(pair=lambda p: (p.id, -1)), versions=WITH_PAIR),
    INIT_API.case("an epoch without its producer id", begun, init(pair=lambda p: (-1, p.epoch)), versions=WITH_PAIR),
    bad("recovering a new id", lambda v, ctx: init_request(f"d-txn-recover-{v}", pair=(UNKNOWN_PRODUCER_ID, 3)), versions=WITH_PAIR),
    *[
        INIT_API.case(f"recovering {name}, {which} epoch", state, recovering(epoch), versions=WITH_PAIR)
        for name, state in STATES.items()
        for which, epoch in (("the current", 0), ("an older", -1), ("a newer", 1))
    ],
    INIT_API.case("recovering with another producer's id", begun, recovering(other=UNKNOWN_PRODUCER_ID), versions=WITH_PAIR),
]  # fmt: skip


def add(*topics, **more):
    return lambda v, p: add_request(v, p.identity(), topics or [(TOPIC, (1,))], **more)


def two(v, p):
    """Builds a request with two transactions, the second with an unknown transactional ID."""
    return add_request(v, p.identity(), more=[{**p.identity(name=UNKNOWN_TXN_ID)}])


BATCHED = (4, 99)
ADD_API = Api("add", 5)
ADD = [
    *ADD_API.in_states(add()),
    *ADD_API.wrong(add_request),
    ADD_API.case("an already added partition", opened, add((TOPIC, (0,))), good),
    ADD_API.case("two topics", opened, add((TOPIC, (1, 2)), (READ, (0,))), good),
    ADD_API.case("no partitions", opened, add((TOPIC, ())), good),
    ADD_API.case("an unknown partition beside a known one", opened, add((TOPIC, (1, 9)), (READ, (0,)))),
    ADD_API.case("a negative partition", opened, add((TOPIC, (-1,)))),
    ADD_API.case("an unknown topic beside a known one", opened, add((TOPIC, (1,)), ("d-nowhere", (0,)))),
    ADD_API.case("an unknown topic, an older epoch", opened, lambda v, p: add_request(v, p.identity(-1), [("d-nowhere", (0,))])),
    ADD_API.case("two transactions", opened, two, versions=BATCHED),
    *[
        ADD_API.case(f"verified: {name}", state, add((TOPIC, (0, 1)), verify=True), versions=BATCHED)
        for name, state in STATES.items()
    ],
    *[
        ADD_API.case(f"verified: {name}", opened, lambda v, p, who=who: add_request(v, p.identity(**who), verify=True), versions=BATCHED)
        for name, who in WRONG.items()
    ],
    ADD_API.case("verified: an unknown partition", opened, add((TOPIC, (0, 9)), verify=True), versions=BATCHED),
]  # fmt: skip


def add_offsets(v, identity, group="d-txn-group"):
    return {**identity, "group_id": group}


OFFSETS_API = Api("offsets")
ADD_OFFSETS = [
    *OFFSETS_API.in_states(lambda v, p: add_offsets(v, p.identity())),
    *OFFSETS_API.wrong(add_offsets),
    OFFSETS_API.case("an empty group", opened, lambda v, p: add_offsets(v, p.identity(), "")),
]


def end(commits, **who):
    return lambda v, p: {**p.identity(**who), "committed": commits}


END_API = Api("end", 5)
END = [
    *[
        END_API.case(f"{name}: {how}, {which} epoch", state, end(commits, epoch=epoch), good)
        for name, state in STATES.items()
        for how, commits in (("commit", True), ("abort", False))
        for which, epoch in (("the current", 0), ("an older", -1), ("a newer", 1))
    ],
    *END_API.wrong(lambda v, identity: {**identity, "committed": True}),
    END_API.case("a retry after a second transaction", committed, lambda v, p: end(False, epoch=-1)(v, p.add(1).end(False))),
    END_API.case("fenced by a second producer", opened, lambda v, p: fenced(p, end(True)(v, p))),
]  # fmt: skip


def fenced(producer, request):
    """Fences the producer by re-initializing its transactional ID, then returns `request`."""
    Producer(producer.ctx, producer.name)
    return request


GROUP = "d-txn-offsets-{}"


def commit_request(ctx, identity, group, topics=(("d-log", 0),), generation=-1, member="", metadata="note"):
    def topic_id(name):
        return cases.UNKNOWN_TOPIC_ID if name == "d-nowhere" else ctx.id(name)

    def part(partition):
        return {
            "partition_index": partition,
            "committed_offset": 7,
            "committed_leader_epoch": 0,
            "committed_metadata": metadata,
        }

    topics = [{"name": name, "topic_id": topic_id(name), "partitions": [part(partition)]} for name, partition in topics]
    return {
        **identity,
        "group_id": group,
        "generation_id_or_member_epoch": generation,
        "member_id": member,
        "topics": topics,
    }


def with_group(state, group=GROUP):
    """Wraps `state` so that an old client also adds the group to its transaction."""

    def value(ctx, name, new):
        producer = state(ctx, name, new)
        if not new:
            response = ctx.call(25, 3, add_offsets(3, producer.identity(), group.format(name)))
            assert response["error_code"] == 0, response
        return producer

    return value


def txn_commit(**more):
    return lambda v, p: commit_request(p.ctx, p.identity(), **{"group": GROUP.format(p.name), **more})


def member_commit(generation=None, member=None):
    """Builds a commit for a group with one member, using that member's ID and generation unless overridden."""

    def value(v, p):
        known = groups.synced(p.ctx, groups.STABLE_GROUP)
        own = {
            "generation": known[0] if generation is None else generation,
            "member": known[1] if member is None else member,
        }
        return commit_request(p.ctx, p.identity(), groups.STABLE_GROUP, **own)

    return value


def epoch_commit(ahead):
    """Builds a commit by a new member of a consumer group (KIP-848), with an epoch that is `ahead` of its own."""

    def value(v, p):
        group = GROUP.format(p.name)
        joined = p.ctx.call(68, 1, groups.new_member(group)(1, p.ctx))
        return commit_request(
            p.ctx, p.identity(), group, generation=joined["member_epoch"] + ahead, member=joined["member_id"]
        )

    return value


COMMIT_API = Api("commit", 5)
KNOWS_MEMBERS = (3, 99)
TXN_COMMIT = [
    COMMIT_API.case("an added group", with_group(opened), txn_commit(), good),
    COMMIT_API.case("an added group, two topics", with_group(begun), txn_commit(topics=[("d-log", 0), ("d-two", 1)]), good),
    *COMMIT_API.in_states(txn_commit(), "a group that was not added: {}"),
    *[
        COMMIT_API.case(name, with_group(opened), lambda v, p, who=who: commit_request(p.ctx, p.identity(**who), "d-txn-strange"))
        for name, who in WRONG.items()
    ],
    COMMIT_API.case("an unknown topic", with_group(opened), txn_commit(topics=[("d-nowhere", 0)])),
    COMMIT_API.case("an unknown topic beside a known one", with_group(opened), txn_commit(topics=[("d-log", 0), ("d-nowhere", 0)])),
    COMMIT_API.case("an unknown partition", with_group(opened), txn_commit(topics=[("d-log", 9)])),
    COMMIT_API.case("metadata too long", with_group(opened), txn_commit(metadata="x" * 4097)),
    COMMIT_API.case("no metadata", with_group(opened), txn_commit(metadata=None), good),
    COMMIT_API.case("an unknown member", with_group(opened), txn_commit(generation=1, member="nobody"), versions=KNOWS_MEMBERS),
    COMMIT_API.case("the member epoch", with_group(opened), epoch_commit(0), good, versions=KNOWS_MEMBERS),
    COMMIT_API.case("a wrong member epoch", with_group(opened), epoch_commit(9), versions=KNOWS_MEMBERS),
    COMMIT_API.case("a generation without a member ID", with_group(opened), txn_commit(generation=4), versions=KNOWS_MEMBERS),
    *[
        COMMIT_API.case(f"a group with a member: {name}", with_group(begun, groups.STABLE_GROUP), request, versions=KNOWS_MEMBERS)
        for name, request in (
            ("the valid member", member_commit()),
            ("another generation", member_commit(generation=9)),
            ("another member", member_commit(member="nobody")),
            ("no member ID", member_commit(-1, "")),
        )
    ],
]  # fmt: skip


def produce_topic(v):
    return f"d-txn-produce-{v}"


def produce(*values, name=None, ready=True, partition=0, acks=-1, **wrong):
    """Builds a transactional produce request. `ready` adds the partition first; `name` overrides the transactional
    ID.
    """

    def value(v, p):
        if ready:
            p.add(partition, topic=produce_topic(v))
        named = name(p) if name else p.name
        return produce_request(
            p.ctx, named, produce_topic(v), p.records(*(values or (b"a", b"b")), **wrong), partition, acks
        )

    return value


def late(commits=True, sequence=1, second=False):
    """Builds a batch that arrives after its transaction has ended; with `second`, while the next one is open."""

    def value(v, p):
        old = p.epoch
        p.write(produce_topic(v), b"in time").end(commits)
        if second:
            p.write(produce_topic(v), b"the next")
        data = batch([b"late"], T0, attributes=0x10, producer=(p.id, old, sequence))
        return produce_request(p.ctx, p.name, produce_topic(v), data)

    return value


def after_first(request):
    """Builds `request` after the producer has written one batch to the partition in the same transaction."""
    return lambda v, p: request(v, p.write(produce_topic(v), b"first"))


PRODUCE_API = Api("produce", 12)
PRODUCE = [
    PRODUCE_API.case("an added partition", begun, produce(), good),
    *PRODUCE_API.in_states(produce(ready=False), "a partition that was not added: {}"),
    PRODUCE_API.case("the second batch", begun, after_first(produce(sequence=1, ready=False)), good),
    PRODUCE_API.case("a duplicate batch", begun, after_first(produce(b"first", ready=False)), good),
    PRODUCE_API.case("a gap in the sequence", begun, after_first(produce(sequence=5, ready=False))),
    PRODUCE_API.case("a first batch with a non-zero sequence", begun, produce(sequence=3)),
    PRODUCE_API.case("an older epoch", begun, produce(epoch=-1)),
    PRODUCE_API.case("a newer epoch", begun, produce(epoch=1)),
    PRODUCE_API.case("an older epoch, after a batch", begun, after_first(produce(epoch=-1, ready=False))),
    PRODUCE_API.case("another producer's id", begun, produce(other=UNKNOWN_PRODUCER_ID)),
    PRODUCE_API.case("no transactional id", begun, produce(name=lambda p: None)),
    PRODUCE_API.case("an unknown transactional id", begun, produce(name=lambda p: UNKNOWN_TXN_ID)),
    PRODUCE_API.case("an empty transactional id", begun, produce(name=lambda p: "")),
    PRODUCE_API.case("another producer's transactional id", begun, produce(name=lambda p: "d-txn-reader")),
    PRODUCE_API.case("a non-transactional batch", begun, produce(attributes=0)),
    PRODUCE_API.case("a non-transactional batch after a transactional one", begun, after_first(produce(attributes=0, sequence=1, ready=False))),
    PRODUCE_API.case("a control batch", begun, produce(attributes=0x30)),
    PRODUCE_API.case("acks of 1", begun, produce(acks=1), good),
    PRODUCE_API.case("late, after a commit", begun, late()),
    PRODUCE_API.case("late, after an abort", begun, late(commits=False)),
    PRODUCE_API.case("late, with sequence 0", begun, late(sequence=0)),
    PRODUCE_API.case("late, in the next transaction", begun, late(second=True, sequence=2)),
    PRODUCE_API.case("late, in the next transaction, duplicate of the last batch", begun, late(second=True)),
    PRODUCE_API.case("fenced by a second producer", opened, lambda v, p: fenced(p, produce()(v, p))),
]  # fmt: skip


def fill(ctx, topic, ends):
    """Writes non-transactional records, a committed and an aborted transaction, and two overlapping transactions.

    The second overlapping transaction starts at offset 10 and stays open unless `ends` is set. Offsets: 0-1
    non-transactional, 2-3 committed, 5-6 aborted, 8-9 aborted, 10 open, 11 the marker for 8-9, 12 non-transactional.
    """
    writer = Producer(ctx, f"{topic} 1").write(topic, b"c", b"d", time_ms=AHEAD + 10)
    writer.end(True).write(topic, b"e", b"f", time_ms=AHEAD + 20).end(False)
    writer.write(topic, b"g", b"h", time_ms=AHEAD + 30)
    other = Producer(ctx, f"{topic} 2", new=True).write(topic, b"i", time_ms=AHEAD + 40)
    writer.end(False)
    ctx.call(0, 9, produce_request(ctx, None, topic, batch([b"j"], AHEAD + 50)))
    if ends:
        other.end(True)


def fetch(topic, offset, committed=True, **more):
    def value(v, ctx):
        part = {
            "partition": 0, "current_leader_epoch": -1, "fetch_offset": offset, "last_fetched_epoch": -1, "log_start_offset": -1,
            "partition_max_bytes": 1 << 20, "high_watermark": (1 << 63) - 1, **more,
        }  # fmt: skip
        return {
            "replica_id": -1, "max_wait_ms": 20, "min_bytes": 1, "max_bytes": 1 << 20, "isolation_level": int(committed), "session_epoch": -1,
            "topics": [{"topic": topic, "topic_id": ctx.id(topic), "partitions": [part]}], "forgotten_topics_data": [], "rack_id": "",
        }  # fmt: skip

    return value


FETCH = [
    *[good(f"committed, from {at}", fetch(READ, at)) for at in (0, 3, 4, 5, 6, 7, 8, 9, 10, 11, 13)],
    good("all", fetch(READ, 0, committed=False)),
    good("all, beyond the last stable offset", fetch(READ, 11, committed=False)),
    good("committed, one batch", fetch(READ, 0, partition_max_bytes=1)),
    good("committed, one batch of an aborted transaction", fetch(READ, 5, partition_max_bytes=1)),
    *[good(f"committed, all ended, from {at}", fetch(ENDED, at)) for at in (0, 9, 10, 12)],
    bad("committed, past the end", fetch(READ, 14)),
]  # fmt: skip


def list_offsets(topic, timestamp, isolation):
    part = {"partition_index": 0, "current_leader_epoch": -1, "timestamp": timestamp}
    return lambda v, ctx: {
        "replica_id": -1,
        "isolation_level": isolation,
        "timeout_ms": 5000,
        "topics": [{"name": topic, "partitions": [part]}],
    }


TIMES = {
    "latest": -1, "earliest": -2, "largest timestamp": -3,
    "by time, committed": AHEAD + 5, "by time, aborted": AHEAD + 20, "by time, open": AHEAD + 40, "by time, beyond": AHEAD + 50,
}  # fmt: skip
LIST_OFFSETS = [
    good(f"{name} of {level}, {how}", list_offsets(topic, timestamp, isolation))
    for topic, how in ((READ, "one open"), (ENDED, "all ended"))
    for name, timestamp in TIMES.items()
    for isolation, level in enumerate(("all", "committed"))
]


def committing(ends):
    """Returns a state in which a group has both transactional and non-transactional offset commits."""

    def value(ctx, name, new):
        producer = with_group(begun)(ctx, name, new)
        group = GROUP.format(name)
        ctx.call(8, 9, groups.commit_request(ctx, group, offset=2))
        ctx.call(8, 9, groups.commit_request(ctx, group, topic="d-two", offset=1))
        response = ctx.call(28, 5 if new else 3, commit_request(ctx, producer.identity(), group))
        assert response["topics"][0]["partitions"][0]["error_code"] == 0, response
        return producer if ends is None else producer.end(ends)

    return value


def fetch_offsets(stable, topics=(("d-log", (0,)), ("d-two", (0,)))):
    return lambda v, p: groups.fetch_request(p.ctx, GROUP.format(p.name), topics, stable=stable)


RECREATED = "d-txn-recreated"


def recreating(ends):
    """A group whose only offset is pending in a transaction while its topic is deleted and created again."""

    def value(ctx, name, new):
        cases.create_topic(ctx, RECREATED, 1)
        producer = with_group(begun)(ctx, name, new)
        response = ctx.call(
            28, 5 if new else 3, commit_request(ctx, producer.identity(), GROUP.format(name), [(RECREATED, 0)])
        )
        assert response["topics"][0]["partitions"][0]["error_code"] == 0, response
        cases.delete_topic(ctx, RECREATED)
        cases.create_topic(ctx, RECREATED, 1)
        return producer if ends is None else producer.end(ends)

    return value


FETCH_OFFSETS = [
    Api(f"fetch by {kind}", new_from).case(
        f"{name}, {how}, {kind} client", committing(ends), fetch_offsets(stable), good
    )
    for kind, new_from in (("an old", 99), ("a new", 0))
    for name, ends in (
        ("an open transaction", None),
        ("a committed transaction", True),
        ("an aborted transaction", False),
    )
    for how, stable in (("stable", True), ("any", False))
] + [
    Api("fetch all").case(
        "all offsets, an open transaction, stable", committing(None), fetch_offsets(True, None), good, versions=(2, 99)
    )
]
FETCH_OFFSETS += [
    Api("fetch recreated").case(
        f"{name}, topic re-created", recreating(ends), fetch_offsets(True, [(RECREATED, (0,))]), good, versions=(9, 9)
    )
    for name, ends in (("an open transaction", None), ("a committed transaction", True))
]


def mark(commits=True, epoch=0, coordinator=0, version=2, partitions=(0,), topic=None, other=None):
    """Builds a WriteTxnMarkers request as a coordinator would. `version` is the client's transaction version."""

    def value(v, p):
        p.write(produce_topic(v), b"marked")
        marker = {
            "producer_id": p.id if other is None else other, "producer_epoch": p.epoch + epoch, "transaction_result": commits,
            "topics": [{"name": topic or produce_topic(v), "partition_indexes": list(partitions)}], "coordinator_epoch": coordinator,
            "transaction_version": version,
        }  # fmt: skip
        return {"markers": [marker]}

    return value


def duplicated(request, **changed):
    """Sends the marker once, then builds a duplicate with the `changed` fields replaced."""

    def value(v, p):
        first = request(v, p)
        p.ctx.call(27, v, first)
        return {"markers": [{**first["markers"][0], **changed}]}

    return value


def producers_of(v, ctx):
    return {
        "producers": ctx.call(61, 0, {"topics": [{"name": produce_topic(v), "partition_indexes": [0]}]})["topics"][0]
    }


MARKER_API = Api("marker")
MARKERS = [
    MARKER_API.case(label, begun, request, kind, after=producers_of)
    for kind, label, request in (
        (good, "a commit", mark(epoch=1)),
        (good, "an abort", mark(False, epoch=1)),
        (good, "an old client", mark(version=0)),
        (good, "an old client, a newer epoch", mark(version=0, epoch=3)),
        (good, "a duplicate", duplicated(mark(epoch=1))),
        (good, "a duplicate, an old client", duplicated(mark(version=0))),
        (bad, "the same epoch", mark()),
        (bad, "an older epoch", mark(epoch=-1)),
        (bad, "an older epoch of an old client", mark(epoch=-1, version=0)),
        (good, "a newer coordinator", duplicated(mark(version=0), coordinator_epoch=1)),
        (bad, "an older coordinator", duplicated(mark(version=0, coordinator=3), coordinator_epoch=2)),
        (bad, "an unknown producer", mark(other=UNKNOWN_PRODUCER_ID)),
        (bad, "an unknown topic", mark(topic="d-nowhere")),
        (bad, "an unknown partition beside a known one", mark(epoch=1, partitions=(0, 9))),
    )
] + [good("none", lambda v, ctx: {"markers": []})]


def describe_producers(*topics):
    return lambda v, ctx: {
        "topics": [{"name": name, "partition_indexes": list(partitions)} for name, partitions in topics]
    }


DESCRIBE_PRODUCERS = [
    good("an open transaction", describe_producers((READ, (0,)))),
    good("ended transactions", describe_producers((ENDED, (0,)))),
    good("no producers", describe_producers((TOPIC, (0, 1)))),
    *[good(f"producers that used version {v}", describe_producers((produce_topic(v), (0,)))) for v in range(3, 14)],
    bad("an unknown topic", describe_producers(("d-nowhere", (0,)))),
    bad("an unknown partition", describe_producers((TOPIC, (0, 9)))),
    bad("an invalid name", describe_producers(("no/slash", (0,)))),
]

DESCRIBE = [
    *[Api("describe").case(name, state, lambda v, p: {"transactional_ids": [p.name]}, good) for name, state in STATES.items()],
    good("two", lambda v, ctx: {"transactional_ids": [f"{READ} 1", f"{READ} 2"]}),
    bad("an unknown transactional id", lambda v, ctx: {"transactional_ids": [UNKNOWN_TXN_ID]}),
    bad("an empty transactional id", lambda v, ctx: {"transactional_ids": [""]}),
    bad("none", lambda v, ctx: {"transactional_ids": []}),
]  # fmt: skip


def listing(states=(), producers=(), **more):
    """Builds a ListTransactions request. `producers` are known transactional IDs or numeric producer IDs."""

    def value(v, ctx):
        ids = {name: number for number, name in ctx.producers.items()}
        wanted = [ids[f"that of {producer}"] if isinstance(producer, str) else producer for producer in producers]
        return {
            "state_filters": list(states),
            "producer_id_filters": wanted,
            "duration_filter": -1,
            "transactional_id_pattern": None,
            **more,
        }

    return value


PATTERNS = {
    "a substring": "txn-read",
    "the full ID": "d-txn-read.*",
    "a character class": r"d-txn-(read|ended) \d",
    "empty": "",
    "no match": "x",
}
LIST = [
    good("all", listing()),
    *[good(f"in {state}", listing([state])) for state in ("Empty", "Ongoing", "CompleteCommit", "CompleteAbort", "Dead", "PrepareEpochFence")],
    good("in two states", listing(["Ongoing", "Empty"])),
    good("two producer IDs", listing(producers=[f"{READ} 1", f"{READ} 2"])),
    good("one producer ID in another state", listing(["Empty"], [f"{READ} 2"])),
    good("longer than a day", listing(duration_filter=86_400_000), versions=(1, 99)),
    good("longer than 0 ms", listing(["Ongoing"], duration_filter=0), versions=(1, 99)),
    *[good(f"by pattern: {name}", listing(transactional_id_pattern=pattern), versions=(2, 99)) for name, pattern in PATTERNS.items()],
    bad("in an unknown state", listing(["Sleepy"])),
    bad("in an unknown state and a known one", listing(["Sleepy", "Ongoing"])),
    bad("in a lowercase state", listing(["ongoing"])),
    bad("an unknown producer ID", listing(producers=[UNKNOWN_PRODUCER_ID])),
    bad("by a bad pattern", listing(transactional_id_pattern="a("), versions=(2, 99)),
]  # fmt: skip

CASES = {
    10: FIND, 22: INIT, 24: ADD, 25: ADD_OFFSETS, 26: END, 28: TXN_COMMIT, 0: PRODUCE, 1: FETCH, 2: LIST_OFFSETS, 9: FETCH_OFFSETS,
    27: MARKERS, 61: DESCRIBE_PRODUCERS, 65: DESCRIBE, 66: LIST,
}  # fmt: skip


def set_up(ctx):
    """Waits until all transaction coordinators have loaded, and creates the fixture topics."""

    def is_ready():
        found = ctx.call(10, 3, {"key": "d-txn-reader", "key_type": 1})
        return found["error_code"] == 0 and ctx.call(22, 4, init_request("d-txn-reader"))["error_code"] == 0

    wait_until(f"{ctx.name} has a transaction coordinator", is_ready)
    # Fifty transactional IDs with consecutive hashes cover every coordinator partition.
    probes = {"transactional_ids": [f"d-probe-{chr(65 + i)}" for i in range(50)]}
    codes = lambda: {state["error_code"] for state in ctx.call(65, 0, probes)["transaction_states"]}
    wait_until(f"{ctx.name} has loaded all transaction coordinators", lambda: not codes() & {14, 15, 16})
    Producer(ctx, "d-txn-reader")
    topics = {TOPIC: 3, READ: 1, ENDED: 1, **{produce_topic(v): 1 for v in range(1, 14)}}
    made = [
        {"name": name, "num_partitions": count, "replication_factor": 1, "assignments": [], "configs": []}
        for name, count in topics.items()
    ]
    ctx.call(19, 5, {"topics": made, "timeout_ms": 10000, "validate_only": False})

    def is_served(topic):
        response = ctx.call(2, 5, list_offsets(topic, -1, 0)(5, ctx))
        return response["topics"][0]["partitions"][0]["error_code"] == 0

    wait_until(f"{ctx.name} serves the topics", lambda: all(is_served(topic) for topic in topics))
    for topic in (READ, ENDED):
        ctx.call(0, 9, produce_request(ctx, None, topic, batch([b"a", b"b"], T0)))
        fill(ctx, topic, topic == ENDED)
