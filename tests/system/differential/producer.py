"""Transactional producers for both protocol versions, and the transaction states that cases start from.

Old clients add a partition to the transaction before writing to it, and keep their epoch when the transaction ends.
New clients (KIP-890: Produce v12+, EndTxn and TxnOffsetCommit v5+) add partitions implicitly on the first write, and
get a new epoch after every transaction.
"""

import time

from system.differential.case import Case as bad
from system.differential.case import good
from system.harness.batches import batch
from system.harness.waiting import wait_until

T0 = int(time.time()) * 1000 - 60_000  # recent, so that retention does not delete the records
TOPIC = "d-txn"  # three partitions that are never written to
LONG = 900_000  # ms: long enough that no transaction times out during the run
UNKNOWN_PRODUCER_ID = 7_000_000  # a producer ID that is never allocated
UNKNOWN_TXN_ID = "d-txn-nobody"  # a transactional ID that is never registered
CONCURRENT = 51  # CONCURRENT_TRANSACTIONS: the previous transaction is still completing; clients retry


def init_request(name, timeout=LONG, pair=(-1, -1)):
    return {
        "transactional_id": name,
        "transaction_timeout_ms": timeout,
        "producer_id": pair[0],
        "producer_epoch": pair[1],
    }


def add_request(v, identity, topics=((TOPIC, (1,)),), verify=False, more=()):
    """Builds an AddPartitionsToTxn request. Version 4+ is batched, and `more` lists additional transactions."""
    topics = [{"name": name, "partitions": list(partitions)} for name, partitions in topics]
    if v >= 4:
        return {"transactions": [{**who, "verify_only": verify, "topics": topics} for who in (identity, *more)]}
    return {"v3_and_below_topics": topics, **{f"v3_and_below_{key}": value for key, value in identity.items()}}


def produce_request(ctx, name, topic, data, partition=0, acks=-1):
    entry = {"name": topic, "topic_id": ctx.id(topic), "partition_data": [{"index": partition, "records": data}]}
    return {"transactional_id": name, "acks": acks, "timeout_ms": 5000, "topic_data": [entry]}


class Producer:
    """The client-side state of one transactional ID on one broker, as an old or a new (KIP-890) client."""

    def __init__(self, ctx, name, new=False):
        self.ctx, self.name, self.new = ctx, name, new
        self.sequences = {}
        self.begin()

    def begin(self):
        """Calls InitProducerId for the transactional ID, whatever the state of its last transaction."""

        def response():
            given = self.ctx.call(22, 4, init_request(self.name))
            return given["error_code"] != CONCURRENT and given

        given = wait_until(f"InitProducerId succeeds for {self.name}", response)
        assert given["error_code"] == 0, given
        self.id, self.epoch = given["producer_id"], given["producer_epoch"]
        self.ctx.producers[self.id] = f"that of {self.name}"
        return self

    def identity(self, epoch=0, other=None, name=None):
        """Returns the producer's identifying request fields. The arguments substitute invalid values."""
        own = {"transactional_id": self.name if name is None else name}
        return {**own, "producer_id": self.id if other is None else other, "producer_epoch": self.epoch + epoch}

    def add(self, *partitions, topic=TOPIC):
        response = self.ctx.call(24, 3, add_request(3, self.identity(), [(topic, partitions)]))
        codes = [
            p["partition_error_code"]
            for t in response["results_by_topic_v3_and_below"]
            for p in t["results_by_partition"]
        ]
        assert not any(codes), (self.name, response)
        return self

    def records(self, *values, epoch=0, other=None, sequence=None, attributes=0x10):
        who = (self.id if other is None else other, self.epoch + epoch, sequence or 0)
        return batch(list(values), T0, attributes=attributes, producer=who)

    def write(self, topic, *values, partition=0, time_ms=T0):
        """Produces to a partition. An old client first adds the partition to the transaction."""
        if not self.new:
            self.add(partition, topic=topic)
        sequence = self.sequences.get((topic, partition), 0)
        data = batch(list(values), time_ms, attributes=0x10, producer=(self.id, self.epoch, sequence))
        self.sequences[topic, partition] = sequence + len(values)
        response = self.ctx.call(0, 12 if self.new else 9, produce_request(self.ctx, self.name, topic, data, partition))
        code = response["responses"][0]["partition_responses"][0]["error_code"]
        assert code == 0, (self.name, code)
        return self

    def end(self, commits):
        """Commits or aborts the transaction and waits until its markers are written."""
        response = self.ctx.call(26, 5 if self.new else 4, {**self.identity(), "committed": commits})
        assert response["error_code"] == 0, (self.name, response)
        if self.new:
            self.epoch = response["producer_epoch"]
            self.sequences = {}
        described(self.ctx, self.name)
        return self


def described(ctx, name):
    """Returns the state of a transactional ID, once it is no longer in a Prepare state."""

    def completed():
        state = ctx.call(65, 0, {"transactional_ids": [name]})["transaction_states"][0]
        return not state["transaction_state"].startswith("Prepare") and state

    return wait_until(f"{ctx.name}: the transaction of {name} has completed", completed)


# The states that a transactional ID can be in before a request. The epoch starts at 1, so that an older one exists.
def begun(ctx, name, new):
    return Producer(ctx, name, new).begin()


def opened(ctx, name, new):
    return begun(ctx, name, new).add(0)


def committed(ctx, name, new):
    return opened(ctx, name, new).end(True)


def aborted(ctx, name, new):
    return opened(ctx, name, new).end(False)


STATES = {
    "no transaction": begun,
    "an open transaction": opened,
    "a committed transaction": committed,
    "an aborted transaction": aborted,
}
WRONG = {
    "an older epoch": {"epoch": -1}, "a newer epoch": {"epoch": 1}, "another producer's id": {"other": UNKNOWN_PRODUCER_ID},
    "an unknown transactional id": {"name": UNKNOWN_TXN_ID}, "an empty transactional id": {"name": ""},
}  # fmt: skip


class Api:
    """Builds the cases for one API. Versions from `new_from` onwards use a new (KIP-890) client."""

    def __init__(self, name, new_from=99):
        self.name, self.new_from = name, new_from

    def case(self, label, state, request, kind=bad, after=None, retry=True, versions=None):
        """Returns a case that sends `request(v, producer)` from a producer in `state`, and also compares `after(v,
        ctx)`.
        """

        def own(v):
            return f"{self.name} of {label}, {v}"

        def value(v, ctx):
            return request(v, state(ctx, own(v), v >= self.new_from))

        def then(v, ctx):
            return {"id": described(ctx, own(v)), **(after(v, ctx) if after else {})}

        return kind(label, value, retry=retry, after=then, versions=versions)

    def in_states(self, request, label="{}"):
        """Returns a case for `request` in each transaction state."""
        return [self.case(label.format(name), state, request, good) for name, state in STATES.items()]

    def wrong(self, request, state=opened):
        """Returns a case for `request(v, identity)` with each kind of invalid producer identity."""
        return [
            self.case(name, state, lambda v, p, who=who: request(v, p.identity(**who)))
            for name, who in WRONG.items()
        ]  # fmt: skip
