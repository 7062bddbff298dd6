"""Every kind of state that Kafka's protocol can store. Raw requests let a test continue as the stored producer or member."""

import base64
import contextlib
import uuid

from system.harness import protocol
from system.harness.batches import batch
from system.harness.node import APIS, Login
from system.released.brokers import produce, records
from system.released.clock import START_MS

# The errors of a node that is not the leader or the coordinator, or that is not ready yet.
RETRIABLE = {3, 5, 6, 7, 14, 15, 16, 19, 41, 51, 88, 100}
MEMBER_ID_REQUIRED, OUT_OF_ORDER_SEQUENCE = 79, 45
TRANSACTIONAL = 0x10
ACCEPT, RELEASE, REJECT = 1, 2, 3
TOPIC, BROKER, GROUP = 2, 4, 32
# The sources of configuration that is stored: of a topic, of a broker, of all brokers and of a group.
DYNAMIC_SOURCES = {1, 2, 3, 8}
PASSWORD = "a password of the released data"
MEMBER = base64.urlsafe_b64encode(uuid.UUID(int=7).bytes).decode().rstrip("=")


def error_codes(response):
    if isinstance(response, list):
        return {code for item in response for code in error_codes(item)}
    if not isinstance(response, dict):
        return set()
    own = {value for key, value in response.items() if key.endswith("error_code") and value}
    return own | error_codes(list(response.values()))


def call(broker, key, version, request, error=0):
    """Returns the response of the node that is responsible for a request. It must have this error code."""

    def attempt():
        for node in broker.running():
            response = node.call(key, version, request)
            codes = error_codes(response)
            if not codes & RETRIABLE:
                assert codes == {error} - {0}, (APIS[key]["name"], request, response)
                return response
        return None

    return broker.wait(f"{APIS[key]['name']} succeeds for {request}", attempt)


def configs(broker, kind, name):
    (result,) = call(broker, 32, 4, {"resources": [{"resource_type": kind, "resource_name": name}]})["results"]
    return sorted(
        [each["name"], each["value"]] for each in result["configs"] if each["config_source"] in DYNAMIC_SOURCES
    )


def find_coordinator(broker, group):
    """Waits until a group has a coordinator. The first such request creates the topic of the offsets."""
    call(broker, 10, 3, {"key": group})


def commit_offset(broker, group, topic, offset, generation=-1, member=""):
    find_coordinator(broker, group)
    partition = {"committed_offset": offset, "committed_leader_epoch": -1, "committed_metadata": f"at {offset}"}
    request = {"group_id": group, "generation_id_or_member_epoch": generation, "member_id": member}
    call(broker, 8, 9, request | {"topics": [{"name": topic, "partitions": [partition]}]})


def committed_offsets(broker, group):
    find_coordinator(broker, group)
    (found,) = call(broker, 9, 8, {"groups": [{"group_id": group}]})["groups"]
    return sorted(
        [topic["name"], each["partition_index"], each["committed_offset"], each["metadata"]]
        for topic in found["topics"]
        for each in topic["partitions"]
    )


def cluster_state(broker):
    """Returns the metadata that belongs to no `KafkaState`."""
    metadata = broker.running()[0].metadata()
    any_acl = {"resource_type_filter": 1, "pattern_type_filter": 1, "operation": 1, "permission_type": 1}
    acls = [
        [*(resource[key] for key in ("resource_type", "resource_name", "pattern_type")), *acl.values()]
        for resource in call(broker, 29, 3, any_acl)["resources"]
        for acl in resource["acls"]
    ]
    users = [
        [user["user"], *credential.values()]
        for user in call(broker, 50, 0, {})["results"]
        for credential in user["credential_infos"]
    ]
    quotas = [
        [sorted(str(list(part.values())) for part in entry["entity"]), *value.values()]
        for entry in call(broker, 48, 1, {})["entries"]
        for value in entry["values"]
    ]
    return {
        "cluster ID": metadata["cluster_id"],
        "configs": configs(broker, BROKER, ""),
        "topics": sorted(
            [topic["name"], str(topic["topic_id"]), len(topic["partitions"])]
            for topic in metadata["topics"]
            if not topic["is_internal"]
        ),
        "ACLs": sorted(acls),
        "users": sorted(users),
        "quotas": sorted(quotas),
    }


def log_in(address, login):
    with contextlib.closing(protocol.Connection(address, APIS)) as connection:
        login.authenticate(connection)


class KafkaState:
    """Topics, producers, groups and a user, whose names all begin with `name`."""

    def __init__(self, release, broker, name):
        self.release, self.broker, self.name = release, broker, name
        self.events, self.ledger, self.queue = (f"{name}-{topic}" for topic in ("events", "ledger", "queue"))
        self.notes = release.notes.setdefault(name, {})

    def call(self, *arguments, **options):
        return call(self.broker, *arguments, **options)

    def topic_id(self, topic):
        return self.call(3, 12, {"topics": [{"name": topic}]})["topics"][0]["topic_id"]

    def write(self):
        self.write_topics()
        self.write_producers()
        self.write_groups()
        self.write_streams_group()
        self.write_share_group()
        self.write_user()

    def write_topics(self):
        broker = self.broker
        broker.topic(3, {"retention.bytes": "1000000000", "max.message.bytes": "2000000"}, self.events)
        broker.delete_topic(broker.topic(name=f"{self.name}-deleted"))
        for partition in range(3):
            pairs = [
                ("a", f"{self.name} value {partition}"),
                (None, "no key"),
                ("no value", None),
                (b"\xff", b"\0\xfe"),
            ]
            produce(broker, self.events, pairs, partition=partition, headers=[("trace", b"7"), ("empty", None)])
        broker.delete_records(self.events, 1, partition=2)

        for codec in ("gzip", "snappy", "lz4", "zstd"):
            producer = broker.producer({"compression.type": codec, "enable.idempotence": False})
            producer.produce(self.events, codec * 200, partition=1, timestamp=START_MS + 1000)
            assert producer.flush(60) == 0

    def append(self, producer, sequence, value, error=0):
        """Sends one record to `ledger`, and returns its offset. Only the producer `idempotent` has no transactions."""
        transactional_id = None if producer == "idempotent" else f"{self.name}-{producer}"
        data = batch(
            [value.encode()],
            START_MS,
            attributes=TRANSACTIONAL if transactional_id else 0,
            producer=(*self.notes[producer], sequence),
        )
        topics = [{"name": self.ledger, "partition_data": [{"index": 0, "records": data}]}]
        request = {"transactional_id": transactional_id, "acks": -1, "timeout_ms": 15_000, "topic_data": topics}
        # This version adds the partition to the transaction.
        return self.call(0, 12, request, error=error)["responses"][0]["partition_responses"][0]["base_offset"]

    def init_producer(self, transactional_id):
        request = {"transactional_id": transactional_id, "transaction_timeout_ms": 900_000}
        response = self.call(22, 4, request | {"producer_id": -1, "producer_epoch": -1})
        return [response["producer_id"], response["producer_epoch"]]

    def identity(self, producer):
        producer_id, epoch = self.notes[producer]
        return {"transactional_id": f"{self.name}-{producer}", "producer_id": producer_id, "producer_epoch": epoch}

    def end_transaction(self, producer, is_committed):
        self.call(26, 5, self.identity(producer) | {"committed": is_committed})
        self.broker.wait("the markers are written", lambda: self.transaction(producer)[0].startswith("Complete"))

    def transaction(self, producer):
        (state,) = self.call(65, 0, {"transactional_ids": [f"{self.name}-{producer}"]})["transaction_states"]
        return [state[key] for key in ("transaction_state", "producer_id", "producer_epoch", "transaction_timeout_ms")]

    def write_producers(self):
        self.broker.topic(name=self.ledger)
        self.notes["idempotent"] = self.init_producer(None)
        for sequence in range(3):
            self.append("idempotent", sequence, f"idempotent {sequence}")

        for producer in ("committed", "aborted", "open"):
            self.call(10, 3, {"key": f"{self.name}-{producer}", "key_type": 1})
            self.notes[producer] = self.init_producer(f"{self.name}-{producer}")
            self.append(producer, 0, producer)
            if producer != "open":
                self.end_transaction(producer, producer == "committed")

        # The open transaction also has an offset.
        group = f"{self.name}-copier"
        find_coordinator(self.broker, group)
        topics = [{"name": self.events, "partitions": [{"committed_offset": 3, "committed_leader_epoch": -1}]}]
        self.call(
            28, 5, self.identity("open") | {"group_id": group, "generation_id_or_member_epoch": -1, "topics": topics}
        )

    def write_groups(self):
        commit_offset(self.broker, f"{self.name}-empty", self.events, 1)

        group = f"{self.name}-classic"
        subscription = b"\0\0\0\0\0\1" + len(self.events).to_bytes(2) + self.events.encode() + b"\xff" * 4
        join = {
            "group_id": group,
            "session_timeout_ms": 1_800_000,
            "rebalance_timeout_ms": 60_000,
            "protocol_type": "consumer",
            "protocols": [{"name": "range", "metadata": subscription}],
        }
        member = self.call(11, 9, join, error=MEMBER_ID_REQUIRED)["member_id"]
        generation = self.call(11, 9, join | {"member_id": member})["generation_id"]
        assignments = [{"member_id": member, "assignment": b"\0\0\0\0\0\0\xff\xff\xff\xff"}]
        sync = {"group_id": group, "generation_id": generation, "member_id": member, "assignments": assignments}
        self.call(14, 4, sync)
        self.notes["classic"] = [generation, member]
        commit_offset(self.broker, group, self.events, 2, generation, member)

        group = f"{self.name}-consumer"
        join = {
            "group_id": group,
            "member_id": MEMBER,
            "rebalance_timeout_ms": 60_000,
            "subscribed_topic_names": [self.events],
            "topic_partitions": [],
        }

        def assigned_epoch():
            response = self.call(68, 1, join)
            return (response["assignment"] or {}).get("topic_partitions") and response["member_epoch"]

        self.notes["consumer"] = [self.broker.wait("the member has partitions", assigned_epoch), MEMBER]
        commit_offset(self.broker, group, self.events, 3, *self.notes["consumer"])

    def write_streams_group(self):
        group = f"{self.name}-streams"
        join = {
            "group_id": group,
            "member_id": MEMBER,
            "rebalance_timeout_ms": 60_000,
            "topology": {"subtopologies": [{"subtopology_id": "0", "source_topics": [self.events]}]},
            "process_id": "process",
            **{key: [] for key in ("active_tasks", "standby_tasks", "warmup_tasks", "client_tags")},
        }

        def assigned_epoch():
            response = self.call(88, 0, join)
            return response["active_tasks"] and response["member_epoch"]

        self.notes["streams"] = [self.broker.wait("the member has tasks", assigned_epoch), MEMBER]
        commit_offset(self.broker, group, self.events, 3, *self.notes["streams"])

    def acquire(self, acknowledgements):
        """Fetches from `queue`, and acknowledges pairs of an offset and a type. Returns each offset's delivery count."""
        topic_id, session = self.topic_id(self.queue), {"group_id": self.queue, "member_id": MEMBER}
        limits = {"max_wait_ms": 500, "min_bytes": 1, "max_bytes": 1 << 20, "max_records": 100, "batch_size": 100}
        fetch = session | limits | {"topics": [{"topic_id": topic_id, "partitions": [{}]}]}
        batches = [
            {"first_offset": offset, "last_offset": offset, "acknowledge_types": [kind]}
            for offset, kind in acknowledgements
        ]
        topics = [{"topic_id": topic_id, "partitions": [{"acknowledgement_batches": batches}]}]

        def attempt():
            with contextlib.closing(protocol.Connection(self.broker.leader(self.queue, 0).address, APIS)) as connection:
                response = connection.call(78, 1, fetch)
                assert error_codes(response) <= RETRIABLE, response
                counts = [
                    [offset, acquired["delivery_count"]]
                    for topic in response["responses"]
                    for acquired in topic["partitions"][0]["acquired_records"]
                    for offset in range(acquired["first_offset"], acquired["last_offset"] + 1)
                ]
                if counts:
                    response = connection.call(79, 1, session | {"share_session_epoch": 1, "topics": topics})
                    assert not error_codes(response), response
                return counts

        return self.broker.wait("records are acquired", attempt)

    def write_share_group(self):
        self.broker.topic(name=self.queue)
        produce(self.broker, self.queue, range(5))
        limit = {"name": "share.delivery.count.limit", "value": "7"}
        self.call(44, 1, {"resources": [{"resource_type": GROUP, "resource_name": self.queue, "configs": [limit]}]})
        start = {"topic_name": self.queue, "partitions": [{"start_offset": 0}]}
        self.call(91, 0, {"group_id": self.queue, "topics": [start]})
        self.acquire(enumerate([ACCEPT, RELEASE, ACCEPT, REJECT, RELEASE]))

    def write_user(self):
        cli = self.broker.cli
        cli.run("users", "add", self.name, stdin=PASSWORD.encode())
        cli.run("acls", "allow", self.name, "read,write", f"topic:{self.name}-*")
        cli.run("acls", "deny", self.name, "write", f"topic:{self.ledger}")
        cli.run("quotas", "set", "--user", self.name, "produce=10MB", "request=50")
        cli.run("quotas", "set", "--client-id", self.name, "fetch=20MB")

        if self.broker.sasl_bootstrap:
            with contextlib.closing(protocol.Connection(self.broker.sasl_bootstrap, APIS)) as connection:
                Login(self.name, PASSWORD).authenticate(connection)
                token = connection.call(38, 3, {"max_lifetime_ms": -1})
            assert not token["error_code"], token
            self.notes["token"] = [token["token_id"], base64.b64encode(token["hmac"]).decode()]

    def read(self):
        broker, name = self.broker, self.name
        producers = self.call(61, 0, {"topics": [{"name": self.ledger, "partition_indexes": [0]}]})
        (classic,) = self.call(15, 5, {"groups": [f"{name}-classic"]})["groups"]
        (consumer,) = self.call(69, 0, {"group_ids": [f"{name}-consumer"]})["groups"]
        (streams,) = self.call(89, 0, {"group_ids": [f"{name}-streams"]})["groups"]
        (share,) = self.call(90, 0, {"groups": [{"group_id": self.queue}]})["groups"]
        return {
            "events": records(broker, self.events),
            "configs": [configs(broker, TOPIC, self.events), configs(broker, GROUP, self.queue)],
            "offset by time": broker.leader(self.events, 1).list_offset(self.events, 1, START_MS + 1),
            "committed": records(broker, self.ledger),
            "uncommitted": records(broker, self.ledger, "read_uncommitted"),
            "producers": sorted(
                [each[key] for key in ("producer_id", "producer_epoch", "last_sequence", "current_txn_start_offset")]
                for each in producers["topics"][0]["partitions"][0]["active_producers"]
            ),
            "transactions": [self.transaction(producer) for producer in ("committed", "aborted", "open")],
            "offsets": {
                group: committed_offsets(broker, f"{name}-{group}")
                for group in ("empty", "classic", "consumer", "streams", "copier")
            },
            "classic group": classic,
            "consumer group": consumer,
            "streams group": streams,
            "share start offset": share["topics"][0]["partitions"][0]["start_offset"],
        }

    def check(self):
        # The high watermark of a new leader can be behind at first.
        self.release.eventually(f"{self.name}: stored", self.read)

    def continue_writing(self):
        broker, name = self.broker, self.name
        produce(broker, self.events, ["continued"], partition=2)

        # A retry gets its original offset, and a gap is rejected.
        assert self.append("idempotent", 2, "idempotent 2") == 2
        self.append("idempotent", 9, "gap", error=OUT_OF_ORDER_SEQUENCE)
        self.append("idempotent", 3, "idempotent 3")
        self.append("open", 1, "continued")
        self.end_transaction("open", True)
        stored_ids = [notes["open"][0] for notes in self.release.notes.values() if "open" in notes]
        assert self.init_producer(None)[0] > max(stored_ids)

        for group in ("classic", "consumer", "streams"):
            commit_offset(broker, f"{name}-{group}", self.events, 4, *self.notes[group])
        assert self.acquire([(1, ACCEPT)]) == [[1, 2], [4, 2]]

        if broker.sasl_bootstrap:
            log_in(broker.sasl_bootstrap, Login(name, PASSWORD, hash="sha256"))
            log_in(broker.sasl_bootstrap, Login(name, PASSWORD))
            log_in(broker.sasl_bootstrap, Login(*self.notes["token"], is_token=True))

    def check_continued(self):
        found = self.release.eventually(f"{self.name}: continued", self.read)
        assert [record[4] for record in found["committed"]][-4:] == ["committed", "open", "idempotent 3", "continued"]
        assert found["offsets"]["copier"][0][2] == 3
