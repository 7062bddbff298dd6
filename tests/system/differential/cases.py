"""General differential test cases. Every API has at least one valid and three invalid requests per version.

A case is (name, value, corrupt): `value(v, ctx)` builds the request dictionary for version `v`, and `corrupt`
modifies its encoded body. `ctx.id(topic)` returns the topic's ID on the broker under test.
"""

import struct
import time
import uuid

from system import ROOT
from system.differential.case import Case, good
from system.harness.batches import batch, record, zstd
from system.harness.waiting import wait_until

T0 = int(time.time()) * 1000 - 60_000  # recent, so that retention does not delete the records
UNKNOWN_TOPIC_ID = uuid.UUID("11111111-2222-4333-8444-555555555555")
LOG = "d-log"  # ten records in three batches, created by `set_up`
TRUNCATED = "d-truncated"  # like LOG, with the first four records deleted
ZSTD = "d-zstd"  # a compression.type=zstd topic with one record
CODEC_VARIANTS, UNREADABLE = "d-packed", "d-unreadable"  # codec variants; variants that only Kafka accepts
NO_TIMESTAMPS = "d-timeless"  # two records without a timestamp, and one with
RECREATED = "d-again"  # a topic that was deleted and re-created
COMPACTED = "d-compacted"  # a cleanup.policy=compact topic
LIMITED = "d-limited"  # a topic whose compressed records may have 9 bytes, as that in NONE_ZSTD has


def halve(body):
    return body[: len(body) // 2]


def empty(_body):
    return b""


def all_ones(body):
    return b"\xff" * max(len(body), 8)


# Corruptions that are applied to every API, in addition to its own cases.
CORRUPTIONS = [("truncated body", halve), ("no body", empty), ("all bytes 0xff", all_ones)]


def produce(topic, data, partition=0, acks=-1, transactional=None, known=None):
    def value(v, ctx):
        name = topic(v) if callable(topic) else topic
        records = data(v) if callable(data) else data
        entry = {
            "name": name,
            "topic_id": known or ctx.id(name),
            "partition_data": [{"index": partition, "records": records}],
        }
        return {"transactional_id": transactional, "acks": acks, "timeout_ms": 5000, "topic_data": [entry]}

    return value


def produce_topic(v):
    return f"d-produce-{v}"


KEYLESS = record(0, 0, b"k0", b"a") + record(1, 0, None, b"b")
GARBAGE = b"\x7f\x01\x02 not records at all"
NONE_ZSTD = zstd(record(0, 0, b"k0", b"a"))  # one record in an uncompressed zstd frame
LONGER_ZSTD = zstd(record(0, 0, b"k0", b"ab"))


def codec_cases():
    """Yields a case for each compression variant in the test data of src/record, at a single Produce version."""
    table = ROOT / "src/record/testdata/codec-variants.txt"
    codecs = {"gzip": 1, "snappy": 2, "lz4": 3, "zstd": 4}
    for row in table.read_text(encoding="utf-8").splitlines():
        if not row or row.startswith("#"):
            continue
        codec, name, readers, outcome, data = (column.strip() for column in f"{row} ".split(" | "))
        one = batch([b"v"], T0, attributes=codecs[codec], records=bytes.fromhex(data))
        # Batches that only one broker accepts make offsets diverge, so they go to a separate topic.
        kind = "accepted" if outcome == "accepted" else "some client cannot read" if readers[0] == "K" else "rejected"
        topic = UNREADABLE if kind == "some client cannot read" else CODEC_VARIANTS
        yield Case(f"{kind}: {codec}, {name}", produce(topic, one), versions=(9, 9), good=kind == "accepted")


PRODUCE = [
    good("three records", produce(produce_topic, batch([b"a", b"b", b"c"], T0))),
    good("idempotent", produce(produce_topic, lambda v: batch([b"a"], T0, producer=(9000 + v, 0, 0)))),
    good("a duplicate batch", produce(produce_topic, lambda v: batch([b"a"], T0, producer=(9000 + v, 0, 0)))),
    Case("a gap in the sequence", produce(produce_topic, lambda v: batch([b"a"], T0, producer=(9000 + v, 0, 5)))),
    good("a newer epoch", produce(produce_topic, lambda v: batch([b"a"], T0, producer=(9000 + v, 1, 0)))),
    Case("an old epoch", produce(produce_topic, lambda v: batch([b"a"], T0, producer=(9000 + v, 0, 1)))),
    Case("unknown topic", produce("d-nowhere", batch([b"a"], T0), known=UNKNOWN_TOPIC_ID)),
    Case("unknown partition", produce(produce_topic, batch([b"a"], T0), partition=7)),
    Case(
        "stale ID of a re-created topic",
        lambda v, ctx: produce(RECREATED, batch([b"a"], T0), known=ctx.stale)(v, ctx),
        versions=(13, 99),
    ),
    Case("negative partition", produce(produce_topic, batch([b"a"], T0), partition=-1)),
    Case("wrong CRC", produce(produce_topic, batch([b"a"], T0, crc_xor=1))),
    Case("magic 1", produce(produce_topic, batch([b"a"], T0, magic=1))),
    Case("magic 3", produce(produce_topic, batch([b"a"], T0, magic=3))),
    Case("valid CRC, invalid records", produce(produce_topic, batch([b"a"], T0, records=GARBAGE))),
    Case("record count too high", produce(produce_topic, batch([b"a"], T0, count=2, last_delta=1))),
    Case("count and last offset differ", produce(produce_topic, batch([b"a", b"b"], T0, last_delta=5))),
    Case("two batches", produce(produce_topic, batch([b"a"], T0) + batch([b"b"], T0))),
    Case("a control batch", produce(produce_topic, batch([b"a"], T0, attributes=0x20))),
    Case("a transactional batch", produce(produce_topic, batch([b"a"], T0, attributes=0x10, producer=(77, 0, 0)))),
    Case("unknown codec", produce(produce_topic, batch([b"a"], T0, attributes=7))),
    Case("invalid gzip data", produce(produce_topic, batch([b"a"], T0, attributes=1, records=GARBAGE))),
    good("zstd", produce(produce_topic, batch([b"a"], T0, attributes=4, records=NONE_ZSTD))),
    good("a compressed record at the limit", produce(LIMITED, batch([b"a"], T0, attributes=4, records=NONE_ZSTD))),
    Case("a compressed record above the limit", produce(LIMITED, batch([b"a"], T0, attributes=4, records=LONGER_ZSTD))),
    good("an uncompressed record above the limit", produce(LIMITED, batch([b"ab"], T0))),
    good("to a zstd topic", produce(ZSTD, batch([b"a"], T0))),
    good("to a compacted topic", produce(COMPACTED, batch([b"a", b"b"], T0))),
    good(
        "a tombstone to a compacted topic",
        produce(COMPACTED, batch([], T0, records=record(0, 0, b"k0", None), count=1, last_delta=0)),
    ),
    Case("no key to a compacted topic", produce(COMPACTED, batch([], T0, records=KEYLESS, count=2, last_delta=1))),
    Case("acks of 5", produce(produce_topic, batch([b"a"], T0), acks=5)),
    Case("acks of 5, unknown topic", produce("d-nowhere", batch([b"a"], T0), acks=5, known=UNKNOWN_TOPIC_ID)),
    Case("acks of 5, unknown partition", produce(produce_topic, batch([b"a"], T0), partition=7, acks=5)),
    Case("acks of 5, magic 1", produce(produce_topic, batch([b"a"], T0, magic=1), acks=5)),
    Case("acks of 5, two batches", produce(produce_topic, batch([b"a"], T0) + batch([b"b"], T0), acks=5)),
    Case("acks of 5, no records", produce(produce_topic, b"", acks=5)),
    Case("acks of 5, wrong CRC", produce(produce_topic, batch([b"a"], T0, crc_xor=1), acks=5)),
    Case("acks of 5, zstd", produce(produce_topic, batch([b"a"], T0, attributes=4, records=NONE_ZSTD), acks=5)),
    Case("acks of 5, too large", produce(produce_topic, batch([bytes(1_100_000)], T0), acks=5)),
    Case("too large", produce(produce_topic, batch([bytes(1_100_000)], T0))),
    Case("no records", produce(produce_topic, b"")),
    Case("null records", produce(produce_topic, None), timeout_s=1),
    Case("an empty batch", produce(produce_topic, batch([], T0))),
    Case("timestamp in the future", produce(produce_topic, batch([b"a"], T0 * 3))),
    good("log end offset after all cases", produce(produce_topic, batch([b"z"], T0))),
    *codec_cases(),
    good("log end offset after all codec variants", produce(CODEC_VARIANTS, batch([b"z"], T0)), versions=(9, 9)),
]


def fetch(
    topic, offset, *, partition=0, max_bytes=1 << 20, part_bytes=1 << 20, epoch=-1, last_epoch=-1, known=None, **more
):
    def value(v, ctx):
        part = {
            "partition": partition, "current_leader_epoch": epoch, "fetch_offset": offset,
            "last_fetched_epoch": last_epoch, "log_start_offset": -1, "partition_max_bytes": part_bytes,
            "high_watermark": (1 << 63) - 1,
        }  # fmt: skip
        entry = {"topic": topic, "topic_id": known or ctx.id(topic), "partitions": [part]}
        base = {
            "replica_id": -1, "max_wait_ms": 20, "min_bytes": 1, "max_bytes": max_bytes,
            "session_epoch": -1, "topics": [entry], "forgotten_topics_data": [], "rack_id": "",
        }  # fmt: skip
        return {**base, **more}

    return value


def delete_topic(ctx, name):
    """Deletes a topic and waits until the broker's metadata reflects the deletion."""
    ctx.call(20, 5, {"topic_names": [name], "timeout_ms": 10000})
    wait_until(f"{name} is deleted", lambda: ctx.call(3, 12, metadata(name)(12, ctx))["topics"][0]["error_code"] == 3)


def create_topic(ctx, name, count):
    """Creates a topic and waits until all its partitions are online."""
    ctx.call(19, 5, create(name, count)(5, ctx))

    def is_served(partition):
        response = ctx.call(2, 5, list_offsets(name, -1, partition=partition)(5, ctx))
        return response["topics"][0]["partitions"][0]["error_code"] == 0

    wait_until(f"{name} is online", lambda: all(is_served(partition) for partition in range(count)))


def stale_session(before, after, *, own=True, wanted=(), forgotten=(), session=True):
    """Builds an incremental fetch for a session whose topic (`before` partitions) was deleted, and re-created with
    `after` partitions unless that is 0.
    """
    name = "d-outlived"

    def value(v, ctx):
        if ctx.call(3, 12, metadata(name)(12, ctx))["topics"][0]["error_code"] == 0:
            delete_topic(ctx, name)
        create_topic(ctx, name, before)
        ctx.ids.pop(name, None)
        known = ctx.id(name) if own else UNKNOWN_TOPIC_ID
        begin = fetch(name, 0, session_epoch=0, known=known)(v, ctx)
        part = begin["topics"][0]["partitions"][0]

        def topics(partitions):
            return [{"topic": name, "topic_id": known, "partitions": list(partitions)}] if partitions else []

        everything = topics([{**part, "partition": i} for i in range(before)])
        number = ctx.call(1, v, {**begin, "topics": everything})["session_id"]
        delete_topic(ctx, name)
        if after:
            create_topic(ctx, name, after)
        if not session:
            return {**begin, "topics": everything, "session_epoch": -1}
        changed = topics([{**part, "partition": i} for i in wanted])
        return {
            **begin,
            "topics": changed,
            "session_id": number,
            "session_epoch": 1,
            "forgotten_topics_data": topics(forgotten),
        }

    return value


SESSIONS = (7, 99)
FETCH = [
    good("from the start", fetch(LOG, 0)),
    good("from the middle of a batch", fetch(LOG, 5)),
    good("at the end", fetch(LOG, 10)),
    good("a one-byte limit returns one batch", fetch(LOG, 0, max_bytes=1, part_bytes=1)),
    good("read committed", fetch(LOG, 0, isolation_level=1)),
    good("a new session", fetch(LOG, 0, session_epoch=0), versions=(7, 99)),
    good("after the log start", fetch(TRUNCATED, 4)),
    good("a zstd topic", fetch(ZSTD, 0, part_bytes=1)),
    Case("past the end of a zstd topic", fetch(ZSTD, 5000)),
    Case("an unknown partition of a zstd topic", fetch(ZSTD, 0, partition=9)),
    Case("before the log start", fetch(TRUNCATED, 1)),
    Case("past the end", fetch(LOG, 11)),
    Case("a negative offset", fetch(LOG, -5)),
    Case("unknown topic", fetch("d-nowhere", 0, known=UNKNOWN_TOPIC_ID)),
    Case("unknown partition", fetch(LOG, 0, partition=9)),
    Case("an unknown session", fetch(LOG, 0, session_id=12345, session_epoch=3), versions=(7, 99)),
    Case("session topic deleted", stale_session(1, 0), versions=SESSIONS),
    Case("session topic re-created", stale_session(1, 1), versions=SESSIONS),
    Case("session topic re-created with fewer partitions", stale_session(3, 1), versions=SESSIONS),
    Case("session topic re-created, partition requested again", stale_session(2, 2, wanted=[1]), versions=SESSIONS),
    Case("session topic re-created, one partition forgotten", stale_session(2, 2, forgotten=[0]), versions=SESSIONS),
    Case("session with an unknown topic ID", stale_session(1, 1, own=False), versions=(13, 99)),
    Case("no session, stale ID of a re-created topic", stale_session(1, 1, session=False), versions=(13, 99)),
    Case("an unknown epoch", fetch(LOG, 0, epoch=99), versions=(9, 99)),
    Case("as a follower", fetch(LOG, 0, replica_id=5), versions=(4, 14)),
]


def list_offsets(topic, timestamp, partition=0, epoch=-1, isolation=0):
    part = {"partition_index": partition, "current_leader_epoch": epoch, "timestamp": timestamp}
    return lambda v, ctx: {
        "replica_id": -1, "isolation_level": isolation, "timeout_ms": 5000,
        "topics": [{"name": topic, "partitions": [part]}],
    }  # fmt: skip


LIST_OFFSETS = [
    good("earliest", list_offsets(LOG, -2)),
    good("latest", list_offsets(LOG, -1)),
    good("latest, read committed", list_offsets(LOG, -1, isolation=1)),
    good("largest timestamp", list_offsets(LOG, -3)),
    good("earliest local", list_offsets(LOG, -4)),
    good("latest tiered", list_offsets(LOG, -5)),
    good("by timestamp", list_offsets(LOG, T0 + 1002)),
    good("timestamp before all records", list_offsets(LOG, 1)),
    good("timestamp after all records", list_offsets(LOG, T0 * 2)),
    good("largest timestamp, some records without one", list_offsets(NO_TIMESTAMPS, -3)),
    good("timestamp 0, some records without one", list_offsets(NO_TIMESTAMPS, 0)),
    good("by timestamp, some records without one", list_offsets(NO_TIMESTAMPS, T0)),
    good("largest timestamp, all records without one", list_offsets("d-two", -3)),
    good("earliest after deletion", list_offsets(TRUNCATED, -2)),
    Case("an unknown special timestamp", list_offsets(LOG, -9)),
    Case("unknown topic", list_offsets("d-nowhere", -1)),
    Case("unknown partition", list_offsets(LOG, -1, partition=5)),
    Case("an unknown epoch", list_offsets(LOG, -1, epoch=50)),
    Case(
        "a duplicate partition",
        lambda v, ctx: {
            "replica_id": -1,
            "topics": [
                {"name": LOG, "partitions": [{"partition_index": 0, "current_leader_epoch": -1, "timestamp": -1}] * 2}
            ],
        },
    ),
]


def metadata(*names, ids=None, create=False, everything=False, **more):
    def value(v, ctx):
        topics = [{"topic_id": ctx.id(n) if ids == "known" else uuid.UUID(int=0), "name": n} for n in names]
        if ids == "known":
            topics = [{"topic_id": ctx.id(n), "name": None} for n in names]
        if ids in ("unknown", "stale"):
            topics = [{"topic_id": UNKNOWN_TOPIC_ID if ids == "unknown" else ctx.stale, "name": None}]
        requested = topics
        if everything:
            requested = [] if v == 0 else None
        return {"topics": requested, "allow_auto_topic_creation": create, **more}

    return value


METADATA = [
    good("one topic", metadata(LOG)),
    good("two topics", metadata(LOG, TRUNCATED)),
    good("by id", metadata(LOG, ids="known"), versions=(12, 99)),
    good("no topic", metadata(), versions=(1, 99)),
    good("all", metadata(everything=True)),
    good(
        "authorised operations",
        metadata(LOG, include_topic_authorized_operations=True, include_cluster_authorized_operations=True),
    ),
    Case("unknown topic, no auto-creation", metadata("d-nowhere"), versions=(4, 99)),
    Case("unknown id", metadata(ids="unknown"), versions=(12, 99)),
    Case("stale ID of a re-created topic", metadata(ids="stale"), versions=(12, 99)),
    Case("an invalid name", metadata("d nowhere!", create=True)),
    Case("an empty name", metadata("")),
    Case("a name too long", metadata("x" * 250, create=True)),
]


# Topic configs that Kafka Streams, Connect, Cruise Control and old scripts set, and that have no effect in
# Tailwater.
NO_EFFECT_CONFIGS = [
    ("segment.index.bytes", "52428800"), ("flush.messages", "10000"), ("index.interval.bytes", "8192"),
    ("unclean.leader.election.enable", "true"), ("preallocate", "true"), ("segment.jitter.ms", "100"),
    ("file.delete.delay.ms", "0"), ("compression.lz4.level", "5"), ("min.insync.replicas", "2"),
    ("leader.replication.throttled.replicas", "0:1,1:1"), ("follower.replication.throttled.replicas", "*"),
    ("local.retention.ms", "5"), ("local.retention.bytes", "5"), ("remote.log.copy.disable", "true"),
    ("remote.log.delete.on.disable", "true"), ("remote.copy.lag.ms", "7"), ("remote.copy.lag.bytes", "7"),
]  # fmt: skip
# The broker configs without effect are also compared, except those that these tests set when starting Kafka.
STARTED_WITH = (
    "offsets.topic.replication",
    "transaction.state.log",
    "share.coordinator.state",
    "controller.quorum.voters",
)
TABLE = ROOT / "src/metadata/src/config/without_effect.txt"
ROWS = [line.split() for line in TABLE.read_text(encoding="utf-8").splitlines() if line and line[0] not in "#="]
BROKER_KEYS = [row[0] for row in ROWS if not row[0].startswith(STARTED_WITH)]
# These have no effect without a bucket.
BROKER_KEYS += ["remote.list.offsets.request.timeout.ms", "remote.log.manager.task.interval.ms"]


def create(name, partitions=1, factor=1, configs=(), assignments=(), validate=False, twice=False):
    def value(v, ctx):
        topic = {
            "name": name(v) if callable(name) else name, "num_partitions": partitions, "replication_factor": factor,
            "assignments": [{"partition_index": i, "broker_ids": ids} for i, ids in assignments],
            "configs": [{"name": n, "value": x} for n, x in configs],
        }  # fmt: skip
        return {"topics": [topic] * (2 if twice else 1), "timeout_ms": 10000, "validate_only": validate}

    return value


CREATE = [
    good("a new topic", create(lambda v: f"d-made-{v}", 3)),
    good(
        "with configurations",
        create(lambda v: f"d-set-{v}", configs=[("retention.ms", "1000"), ("segment.bytes", "2097152")]),
    ),
    good("validate only", create(lambda v: f"d-checked-{v}", validate=True)),
    good(
        "compacted",
        create(
            lambda v: f"d-compact-{v}",
            configs=[
                ("cleanup.policy", "compact,delete"),
                ("min.cleanable.dirty.ratio", "0.25"),
                ("delete.retention.ms", "1000"),
            ],
        ),
    ),
    good("no policy", create(lambda v: f"d-kept-{v}", configs=[("cleanup.policy", "")])),
    good("with settings without effect", create(lambda v: f"d-hints-{v}", configs=NO_EFFECT_CONFIGS)),
    Case("an index too small", create("d-bad", configs=[("segment.index.bytes", "3")])),
    Case("an invalid lz4 level", create("d-bad", configs=[("compression.lz4.level", "18")])),
    Case("min.insync.replicas of 0", create("d-bad", configs=[("min.insync.replicas", "0")])),
    Case(
        "an invalid throttled replica list",
        create("d-bad", configs=[("leader.replication.throttled.replicas", "some")]),
    ),
    Case("tiered storage", create("d-bad", configs=[("remote.storage.enable", "true")])),
    Case(
        "a value too long",
        create("d-bad", configs=[("leader.replication.throttled.replicas", "0:1," * 9000 + "0:1")]),
        versions=(5, 99),
    ),
    Case("an unknown policy", create("d-bad", configs=[("cleanup.policy", "shrink")])),
    Case("a policy twice", create("d-bad", configs=[("cleanup.policy", "compact,compact")])),
    Case("a ratio above one", create("d-bad", configs=[("min.cleanable.dirty.ratio", "1.5")])),
    Case("an empty ratio", create("d-bad", configs=[("min.cleanable.dirty.ratio", "")])),
    Case(
        "lags that conflict", create("d-bad", configs=[("min.compaction.lag.ms", "9"), ("max.compaction.lag.ms", "8")])
    ),
    Case("a lag of zero", create("d-bad", configs=[("max.compaction.lag.ms", "0")])),
    good("broker's defaults", create(lambda v: f"d-default-{v}", -1, -1), versions=(4, 99)),
    good("assigned", create(lambda v: f"d-assigned-{v}", -1, -1, assignments=[(0, [1]), (1, [1])])),
    Case("already exists", create(LOG)),
    Case("an invalid name", create("no/slash")),
    Case("an empty name", create("")),
    Case("dot", create(".")),
    Case("a name too long", create("x" * 250)),
    Case("no partitions", create("d-none", 0)),
    Case("too many replicas", create("d-three", 1, 3)),
    Case("no replicas", create("d-zero", 1, 0)),
    Case("a duplicate topic", create("d-twice", twice=True)),
    Case("an unknown configuration", create("d-bad", configs=[("no.such.thing", "1")])),
    Case("a non-numeric value", create("d-bad", configs=[("retention.ms", "soon")])),
    Case("a value out of range", create("d-bad", configs=[("segment.bytes", "1")])),
    Case("both an assignment and counts", create("d-bad", 2, 1, assignments=[(0, [1])])),
    Case("assigned to an unknown broker", create("d-bad", -1, -1, assignments=[(0, [99])])),
    Case("a gap in the assignment", create("d-bad", -1, -1, assignments=[(0, [1]), (2, [1])])),
]


def delete(name, by_id=False, known=None):
    def value(v, ctx):
        n = name(v) if callable(name) else name
        topic = {"name": None if by_id or known else n, "topic_id": known or (ctx.id(n) if by_id else uuid.UUID(int=0))}
        return {"topics": [topic], "topic_names": [n], "timeout_ms": 10000}

    return value


DELETE = [
    good("by name", delete(lambda v: f"d-made-{v}")),
    good("by id", delete(lambda v: f"d-set-{v}", by_id=True), versions=(6, 99)),
    Case("unknown", delete("d-nowhere")),
    Case("an empty name", delete("")),
    Case("unknown id", delete("d-nowhere", known=UNKNOWN_TOPIC_ID), versions=(6, 99)),
    Case("an invalid name", delete("no/slash")),
]


def delete_records(topic, offset, partition=0):
    return lambda v, ctx: {
        "topics": [{"name": topic, "partitions": [{"partition_index": partition, "offset": offset}]}], "timeout_ms": 5000,
    }  # fmt: skip


DELETE_RECORDS = [
    good("up to the log start offset", delete_records(TRUNCATED, 4)),
    good("offset 0", delete_records(LOG, 0)),
    Case("past the end", delete_records(LOG, 99)),
    Case("a negative offset", delete_records(LOG, -7)),
    Case("unknown topic", delete_records("d-nowhere", 1)),
    Case("unknown partition", delete_records(LOG, 1, partition=4)),
]


def partitions(name, count, assignments=None, validate=False, twice=False):
    topic = {"name": name, "count": count, "assignments": assignments and [{"broker_ids": a} for a in assignments]}
    return lambda v, ctx: {"topics": [topic] * (2 if twice else 1), "timeout_ms": 10000, "validate_only": validate}


CREATE_PARTITIONS = [
    good("an increase", lambda v, ctx: partitions("d-grow", 2 + v)(v, ctx)),
    good("validate only", partitions("d-grow", 90, validate=True)),
    good("assigned", lambda v, ctx: partitions(f"d-default-{4 + v}", 2, [[1]])(v, ctx)),
    Case("the same count", partitions(LOG, 1)),
    Case("a lower count", partitions("d-two", 1)),
    Case("a count of 0", partitions("d-two", 0)),
    Case("unknown", partitions("d-nowhere", 3)),
    Case("assigned to an unknown broker", partitions("d-two", 3, [[99]])),
    Case("too few assignments", partitions("d-two", 5, [[1]])),
    Case("a duplicate topic", partitions("d-two", 4, twice=True)),
]


def epochs(topic, epoch, current=-1, partition=0):
    part = {"partition": partition, "current_leader_epoch": current, "leader_epoch": epoch}
    return lambda v, ctx: {"replica_id": -2, "topics": [{"topic": topic, "partitions": [part]}]}


EPOCHS = [
    good("the first epoch", epochs(LOG, 0)),
    good("a future epoch", epochs(LOG, 50)),
    good("no epoch", epochs(LOG, -1)),
    Case("unknown topic", epochs("d-nowhere", 0)),
    Case("unknown partition", epochs(LOG, 0, partition=3)),
    Case("an unknown current epoch", epochs(LOG, 0, current=77)),
]


def describe(kind, name, keys=None, **more):
    resource = {"resource_type": kind, "resource_name": name, "configuration_keys": keys}
    return lambda v, ctx: {"resources": [resource], **more}


COMPACTION = [
    "cleanup.policy",
    "min.cleanable.dirty.ratio",
    "min.compaction.lag.ms",
    "max.compaction.lag.ms",
    "delete.retention.ms",
]
CLEANER_KEYS = [
    "log.cleanup.policy", "log.cleaner.min.cleanable.ratio", "log.cleaner.min.compaction.lag.ms",
    "log.cleaner.max.compaction.lag.ms", "log.cleaner.delete.retention.ms", "log.cleaner.enable",
]  # fmt: skip
DESCRIBE_CONFIGS = [
    good("a topic", describe(2, "d-configured")),
    good("one key", describe(2, "d-configured", ["retention.ms"])),
    good(
        "with synonyms and documentation",
        describe(
            2, "d-configured", ["retention.ms", "max.message.bytes"], include_synonyms=True, include_documentation=True
        ),
    ),
    good("no keys", describe(2, "d-configured", [])),
    good("a compacted topic", describe(2, COMPACTED)),
    good(
        "topic compaction configs",
        describe(2, COMPACTED, COMPACTION, include_synonyms=True, include_documentation=True),
    ),
    good(
        "broker compaction configs", describe(4, "1", CLEANER_KEYS, include_synonyms=True, include_documentation=True)
    ),
    good("broker configs", describe(4, "1", ["message.max.bytes", "num.partitions", "auto.create.topics.enable"])),
    good(
        "settings without effect",
        describe(2, "d-hints", [name for name, _ in NO_EFFECT_CONFIGS], include_synonyms=True),
    ),
    good("broker configs without effect", describe(4, "1", BROKER_KEYS, include_synonyms=True)),
    Case("unknown topic", describe(2, "d-nowhere")),
    Case("an invalid name", describe(2, "no/slash")),
    Case("another broker", describe(4, "77")),
    Case("a non-numeric broker ID", describe(4, "me")),
    Case("an unknown resource type", describe(99, "x")),
    Case("an unknown key", describe(2, "d-configured", ["no.such.thing"])),
]


def alter(kind, name, *pairs, validate=False):
    configs = [{"name": n, "value": x} for n, x in pairs]
    resource = {"resource_type": kind, "resource_name": name, "configs": configs}
    return lambda v, ctx: {"resources": [resource], "validate_only": validate}


ALTER_CONFIGS = [
    good("set", alter(2, "d-altered", ("retention.ms", "5000"))),
    good("validate only", alter(2, "d-altered", ("retention.ms", "6000"), validate=True)),
    good("settings without effect", alter(2, "d-altered", *NO_EFFECT_CONFIGS)),
    good("none", alter(2, "d-altered")),
    Case("tiered storage", alter(2, "d-altered", ("remote.storage.enable", "true"))),
    Case("unknown topic", alter(2, "d-nowhere", ("retention.ms", "1"))),
    Case("unknown key", alter(2, "d-altered", ("no.such.thing", "1"))),
    Case("a non-numeric value", alter(2, "d-altered", ("retention.ms", "x"))),
    Case("null", alter(2, "d-altered", ("retention.ms", None))),
    Case("another broker", alter(4, "77", ("log.retention.ms", "1"))),
    Case("an unknown resource type", alter(99, "x", ("a", "b"))),
]


def incremental(kind, name, *changes, validate=False):
    configs = [{"name": n, "config_operation": op, "value": x} for n, op, x in changes]
    resource = {"resource_type": kind, "resource_name": name, "configs": configs}
    return lambda v, ctx: {"resources": [resource], "validate_only": validate}


INCREMENTAL = [
    good("set", incremental(2, "d-altered", ("retention.ms", 0, "7000"))),
    good("deleted", incremental(2, "d-altered", ("retention.ms", 1, None))),
    good("validate only", incremental(2, "d-altered", ("retention.ms", 0, "9"), validate=True)),
    good("compact appended", incremental(2, "d-altered", ("cleanup.policy", 2, "compact"))),
    good("delete subtracted", incremental(2, "d-altered", ("cleanup.policy", 3, "delete"))),
    good("policy deleted", incremental(2, "d-altered", ("cleanup.policy", 1, None))),
    good("the broker's ratio", incremental(4, "1", ("log.cleaner.min.cleanable.ratio", 0, "0.4"))),
    good("the broker's ratio deleted", incremental(4, "1", ("log.cleaner.min.cleanable.ratio", 1, None))),
    good(
        "settings without effect", incremental(2, "d-altered", *((name, 0, value) for name, value in NO_EFFECT_CONFIGS))
    ),
    good("without effect, deleted", incremental(2, "d-altered", *((name, 1, None) for name, _ in NO_EFFECT_CONFIGS))),
    good("a throttle appended", incremental(2, "d-altered", ("leader.replication.throttled.replicas", 2, "0:1"))),
    good("a throttle subtracted", incremental(2, "d-altered", ("leader.replication.throttled.replicas", 3, "0:1"))),
    good(
        "the broker's throttle",
        incremental(
            4, "1", ("leader.replication.throttled.rate", 0, "1000"), ("follower.replication.throttled.rate", 0, "1000")
        ),
    ),
    good(
        "the broker's throttle deleted",
        incremental(
            4, "1", ("leader.replication.throttled.rate", 1, None), ("follower.replication.throttled.rate", 1, None)
        ),
    ),
    good("the broker's threads", incremental(4, "1", ("num.io.threads", 0, "9"), ("log.preallocate", 0, "true"))),
    good(
        "the broker's threads deleted", incremental(4, "1", ("num.io.threads", 1, None), ("log.preallocate", 1, None))
    ),
    Case("zero broker threads", incremental(4, "1", ("num.io.threads", 0, "0"))),
    Case("a negative broker throttle", incremental(4, "1", ("leader.replication.throttled.rate", 0, "-1"))),
    Case("the broker's num.partitions", incremental(4, "1", ("num.partitions", 0, "3"))),
    Case("tiered storage", incremental(2, "d-altered", ("remote.storage.enable", 0, "true"))),
    Case("an unknown policy appended", incremental(2, "d-altered", ("cleanup.policy", 2, "shrink"))),
    Case("a ratio below zero", incremental(2, "d-altered", ("min.cleanable.dirty.ratio", 0, "-0.1"))),
    Case(
        "lags that conflict",
        incremental(2, "d-altered", ("min.compaction.lag.ms", 0, "9"), ("max.compaction.lag.ms", 0, "8")),
    ),
    Case("appended to a number", incremental(2, "d-altered", ("retention.ms", 2, "1"))),
    Case("an unknown operation", incremental(2, "d-altered", ("retention.ms", 9, "1"))),
    Case("a duplicate key", incremental(2, "d-altered", ("retention.ms", 0, "1"), ("retention.ms", 0, "2"))),
    Case("set to null", incremental(2, "d-altered", ("retention.ms", 0, None))),
    Case("unknown topic", incremental(2, "d-nowhere", ("retention.ms", 0, "1"))),
    Case("unknown key", incremental(2, "d-altered", ("no.such.thing", 0, "1"))),
    Case("a non-numeric value", incremental(2, "d-altered", ("retention.ms", 0, "x"))),
]


def log_dirs(topics):
    return lambda v, ctx: {"topics": topics and [{"topic": t, "partitions": p} for t, p in topics]}


LOG_DIRS = [
    good("one partition", log_dirs([(LOG, [0])])),
    good("two topics", log_dirs([(LOG, [0]), ("d-two", [0, 1])])),
    Case("unknown topic", log_dirs([("d-nowhere", [0])])),
    Case("unknown partition", log_dirs([(LOG, [7])])),
    Case("an empty list", log_dirs([])),
]


def producer_id(transactional=None, timeout=60000, **more):
    return lambda v, ctx: {
        "transactional_id": transactional,
        "transaction_timeout_ms": timeout,
        "producer_id": -1,
        "producer_epoch": -1,
        **more,
    }


PRODUCER_ID = [
    good("idempotent", producer_id()),
    good("a producer ID without a transactional ID", producer_id(producer_id=5, producer_epoch=2), versions=(3, 99)),
    Case("transactional", producer_id("d-tx")),
    Case("an empty transactional id", producer_id("")),
    Case("a producer ID without an epoch", producer_id(producer_id=5, producer_epoch=-1), versions=(3, 99)),
]


def cluster(**more):
    return lambda v, ctx: {"include_cluster_authorized_operations": False, "endpoint_type": 1, **more}


CLUSTER = [
    good("brokers", cluster()),
    good("authorised operations", cluster(include_cluster_authorized_operations=True)),
    Case("controllers", cluster(endpoint_type=2), versions=(1, 99)),
    Case("an unknown endpoint type", cluster(endpoint_type=9), versions=(1, 99)),
]


def topic_partitions(names, limit=2000, cursor=None):
    return lambda v, ctx: {"topics": [{"name": n} for n in names], "response_partition_limit": limit, "cursor": cursor}


TOPIC_PARTITIONS = [
    good("one", topic_partitions([LOG])),
    good("two", topic_partitions([LOG, "d-two"])),
    good("a limit", topic_partitions([LOG, "d-two"], limit=2)),
    good("from a cursor", topic_partitions([LOG, "d-two"], cursor={"topic_name": "d-two", "partition_index": 1})),
    Case("unknown", topic_partitions(["d-nowhere"])),
    Case("a limit of 0", topic_partitions([LOG], limit=0)),
    Case("a negative cursor", topic_partitions([LOG], cursor={"topic_name": LOG, "partition_index": -1})),
    Case("an invalid name", topic_partitions(["no/slash"])),
]


def software(name="diff", version="1.0"):
    return lambda v, ctx: {"client_software_name": name, "client_software_version": version, "node_id": -1}


def expecting(**changes):
    """Builds an ApiVersions request that names the broker which receives it (KIP-1242), with these changes."""

    def value(v, ctx):
        # Both brokers advertise themselves as the controller.
        metadata = ctx.call(3, 12, {"topics": []})
        own = {"cluster_id": metadata["cluster_id"], "node_id": metadata["controller_id"]}
        return {**software()(v, ctx), **own, **changes}

    return value


VERSIONS = [
    good("a valid software name", software()),
    Case("a bad name", software("a b", "1"), versions=(3, 99)),
    Case("an empty name", software("", ""), versions=(3, 99)),
    good("the expected broker", expecting(), versions=(5, 99)),
    Case("another cluster", expecting(cluster_id="AAAAAAAAAAAAAAAAAAAAAQ"), versions=(5, 99)),
    Case("another node", expecting(node_id=7), versions=(5, 99)),
    Case("a cluster without a node", expecting(node_id=-1), versions=(5, 99)),
    Case("a node without a cluster", expecting(cluster_id=None), versions=(5, 99)),
]

CASES = {
    18: VERSIONS, 3: METADATA, 0: PRODUCE, 1: FETCH, 2: LIST_OFFSETS, 23: EPOCHS, 60: CLUSTER, 75: TOPIC_PARTITIONS,
    22: PRODUCER_ID, 32: DESCRIBE_CONFIGS, 33: ALTER_CONFIGS, 44: INCREMENTAL, 35: LOG_DIRS, 21: DELETE_RECORDS,
    19: CREATE, 37: CREATE_PARTITIONS, 20: DELETE,
}  # fmt: skip


def set_up(ctx):
    """Creates the same fixture topics on both brokers."""
    topics = [
        (LOG, 1),
        (TRUNCATED, 1),
        ("d-two", 2),
        ("d-grow", 1),
        ("d-altered", 1),
        ("d-made-1", 1),
        (CODEC_VARIANTS, 1),
        (UNREADABLE, 1),
        (NO_TIMESTAMPS, 1),
    ]
    topics += [(produce_topic(v), 1) for v in range(3, 14)]
    for name, count in topics:
        ctx.call(19, 5, create(name, count)(5, ctx))
    ctx.call(
        19, 5, create("d-configured", configs=[("retention.ms", "86400000"), ("max.message.bytes", "500000")])(5, ctx)
    )
    ctx.call(19, 5, create(ZSTD, configs=[("compression.type", "zstd")])(5, ctx))
    ctx.call(19, 5, create(COMPACTED, configs=[("cleanup.policy", "compact"), ("min.compaction.lag.ms", "5")])(5, ctx))
    ctx.call(19, 5, create(LIMITED, configs=[("max.decompressed.message.bytes", "9")])(5, ctx))
    ctx.call(19, 5, create(RECREATED)(5, ctx))
    ctx.call(19, 5, create("d-hints", configs=NO_EFFECT_CONFIGS)(5, ctx))
    ctx.wait_for_leaders(
        [name for name, _ in topics] + ["d-configured", "d-hints", ZSTD, COMPACTED, LIMITED, RECREATED]
    )
    ctx.stale = ctx.id(RECREATED)
    delete_topic(ctx, RECREATED)
    ctx.ids.pop(RECREATED, None)
    ctx.call(19, 5, create(RECREATED)(5, ctx))
    ctx.wait_for_leaders([RECREATED])
    ctx.call(0, 9, produce(ZSTD, batch([b"a"], T0, attributes=4, records=NONE_ZSTD))(9, ctx))
    for name, data in (
        (NO_TIMESTAMPS, batch([b"a", b"b"], -1, step=0)),
        (NO_TIMESTAMPS, batch([b"c"], T0)),
        ("d-two", batch([b"a"], -1)),
    ):
        ctx.call(0, 9, produce(name, data)(9, ctx))
    for name in (LOG, TRUNCATED):
        for i, n in enumerate((4, 3, 3)):
            values = [struct.pack(">II", i, j) * 20 for j in range(n)]
            ctx.call(0, 9, produce(name, batch(values, T0 + i * 1000))(9, ctx))
    ctx.call(21, 2, delete_records(TRUNCATED, 4)(2, ctx))
