"""Text search, and how an index follows its topic."""
import glob
import json
import secrets
import shutil
import struct
import unittest.mock

import harness
from confluent_kafka.admin import AlterConfigOpType, ConfigEntry, ConfigResource
from stack import request
from waiting import wait_until

ORDERS = [
    ("o-0", {"customer": "alice", "status": "failed", "price": 5}),
    ("o-1", {"customer": "alice", "status": "paid", "price": 12.5}),
    ("o-2", {"customer": "bob", "status": "failed", "price": 40, "note": "a gift for Alice"}),
]


class SearchCase(harness.Case):
    """Helpers for tests in which an index has the name of its topic."""

    root = None

    def create_index(self, topic, index=None, **settings):
        spec = {"name": topic, "topic": topic, "index": index or {}, **settings}
        job = self.service.request("POST", "/v1/indexes", spec, self.root).ok(201)
        self.addCleanup(self.service.request, "DELETE", f"/v1/indexes/{spec['name']}", user=self.root)
        return job

    def indexed_topic(self, values, index=None, configs=None, **settings):
        topic = self.topic(configs=configs)
        self.produce(topic, values)
        self.create_index(topic, index, **settings)
        self.catch_up(topic)
        return topic

    def catch_up(self, name):
        return self.service.wait_until_caught_up("indexes", name, user=self.root)

    def control(self, name, action):
        self.service.request("POST", f"/v1/indexes/{name}/{action}", user=self.root).ok()

    def directory(self, name):
        return self.service.directory / "indexes" / self.service.request("GET", f"/v1/indexes/{name}").ok()["id"]

    def search(self, topic, query="", service=None, user=None, **options):
        return (service or self.service).request("POST", "/v1/search", {"topic": topic, "query": query, **options}, user or self.root)

    def offsets(self, topic, query="", **options):
        return [hit["offset"] for hit in self.search(topic, query, **options).ok()["hits"]]

    def wait_for_total(self, topic, query, total, **options):
        def result():
            response = self.search(topic, query, **options)
            return response.status != 503 and response.ok()["total"] == total and response.json

        return wait_until(f"{total} records match", result, 120)

    def sql(self, text, user=None, service=None):
        return (service or self.service).request("POST", "/v1/query", {"sql": text}, user or self.root)


class Text(SearchCase):
    def test_finds_records_over_http_and_sql(self):
        topic = self.topic(partitions=2)
        self.search(topic, "alice").rejected(40401, f"tailwater indexes create {topic} --topic {topic}")
        self.produce(topic, ORDERS, partition=0)
        self.create_index(topic)
        self.catch_up(topic)
        self.assertEqual(self.offsets(topic, "customer:alice AND status:failed"), [0])
        self.assertEqual(self.offsets(topic, "price:>10", sort="newest"), [2, 1])
        self.assertEqual(self.offsets(topic, "alice")[-1], 2)
        rows = self.sql(f"SELECT customer, _offset FROM search('{topic}', 'status:failed') ORDER BY _score DESC").ok()["rows"]
        self.assertEqual(rows, [["alice", 0], ["bob", 2]])

        time_ms = self.search(topic).ok()["hits"][0]["timestamp_ms"] + 1000
        self.produce(topic, [(struct.pack(">q", 7), "WARN alice timed out")], partition=1, timestamp=time_ms, headers={"trace": "t1"})
        result = self.wait_for_total(topic, "alice _headers.trace:t1", 1, from_ms=time_ms, sort="newest")
        record = {"key": "\\x0000000000000007", "value": "WARN alice timed out", "headers": [{"key": "trace", "value": "t1"}]}
        self.assertEqual(result["hits"], [{"partition": 1, "offset": 0, "timestamp_ms": time_ms, "score": 0, **record}])
        result = self.search(topic, "alice", to_ms=time_ms, limit=1).ok()
        self.assertEqual((result["total"], len(result["hits"]), result["lag"], result["warnings"]), (3, 1, 0, []))

        for query, says in [("(a", "syntax"), ("(" * 4000, "parentheses"), ("a" * 4097, "longer")]:
            self.search(topic, query).rejected(40002, says)
            self.search(topic, filter=query).rejected(40002, says)
        self.search(topic, limit=1001).rejected(40002, "limit")
        self.search(topic, index="other").rejected(40401, "no index other")
        self.search(topic, "a", mode="semantic").rejected(40401, "--model")
        self.search("missing").rejected(40401, "does not exist")

    def test_decodes_avro_and_stays_searchable_after_a_failure(self):
        topic = self.topic()

        def framed(part, schema, payload):
            registered = request("POST", f"{self.service.registry}/subjects/{topic}-{part}/versions", {"schema": json.dumps(schema)})
            return struct.pack(">bI", 0, registered.ok()["id"]) + payload

        value = framed("value", {"type": "record", "name": "Order", "fields": [{"name": "customer", "type": "string"}]}, b"\x0aalice")
        self.produce(topic, [(framed("key", "string", b"\x04k1"), value), value[:-2], value])
        self.create_index(topic)
        self.service.wait_for_state("indexes", topic, "failed", "offset 1")
        self.service.restart()
        result = self.wait_for_total(topic, "customer:alice _key:k1", 1)
        self.assertEqual(json.loads(result["hits"][0]["value"]), {"customer": "alice"})
        self.assertIn("2 offsets behind the topic (failed", result["warnings"][0])

    def test_fetches_hits_from_compressed_batches_without_aborted_records(self):
        topic = self.topic(partitions=3)
        producer = self.producer({"transactional.id": topic, "compression.type": "lz4", "batch.num.messages": 40})
        producer.list_topics(topic, timeout=60)
        producer.init_transactions()
        for end in (producer.abort_transaction, producer.commit_transaction):
            producer.begin_transaction()
            for n in range(900):
                producer.produce(topic, json.dumps({"n": n, "group": n % 7, "id": secrets.token_hex(50)}), partition=n % 3)
            producer.flush()
            end()
        self.create_index(topic)
        self.wait_for_total(topic, "_offset:>300", 900)
        hits = self.search(topic, "group:3", limit=1000).ok()["hits"]
        self.assertCountEqual([json.loads(hit["value"])["n"] for hit in hits], range(3, 900, 7))

    def test_limits_the_size_of_a_result(self):
        topic = self.indexed_topic([{"id": 1, "blob": "x" * 900_000}] * 20, {"fields": ["id"]})
        self.search(topic, "id:1").rejected(40002, "lower limit")
        self.assertEqual(len(self.offsets(topic, "id:1", limit=2)), 2)

    def test_follows_deleted_records_and_topics(self):
        topic = self.indexed_topic(ORDERS)
        directory = self.directory(topic)
        self.control(topic, "pause")
        self.delete_records(topic, 1)
        result = self.search(topic, "alice").ok()
        self.assertEqual((result["total"], len(result["hits"])), (2, 2))
        self.assertIn("paused", result["warnings"][0])
        self.delete_records(topic, 3)
        self.control(topic, "resume")
        wait_until("the segments are deleted", lambda: not list(directory.glob("*/*.term")))

        self.produce(topic, ORDERS)
        self.wait_for_total(topic, "alice", 3)
        self.control(topic, "pause")
        self.delete_topic(topic)
        self.topic(name=topic)
        self.produce(topic, ["carol"] * 7)
        self.search(topic, "alice").rejected(50302, "resume it")
        self.control(topic, "resume")
        self.wait_for_total(topic, "carol", 7)
        self.assertEqual(self.search(topic, "alice").ok()["total"], 0)
        self.delete_topic(topic)
        wait_until("the files are deleted", lambda: not directory.exists())

    def test_follows_compaction_and_changes_of_settings(self):
        topic = self.indexed_topic([*ORDERS, ("o-0", {"status": "paid"})])
        self.assertCountEqual(self.offsets(topic, "failed"), [0, 2])
        compact = ConfigEntry("cleanup.policy", "compact", incremental_operation=AlterConfigOpType.SET)
        for altered in self.admin.incremental_alter_configs([ConfigResource("topic", topic, incremental_configs=[compact])]).values():
            altered.result()
        self.wait_for_total(topic, "", 3)
        self.produce(topic, [("o-2", None)])
        self.wait_for_total(topic, "", 2)
        self.assertEqual(self.offsets(topic), [3, 1])

        self.service.request("PUT", f"/v1/indexes/{topic}", {"name": topic, "topic": topic, "index": {"fields": ["status"]}}).ok()
        self.wait_for_total(topic, "paid", 2)
        self.assertEqual(self.offsets(topic, "alice"), [])
        self.search(topic, "customer:alice").rejected(40002, "not indexed")

    def test_rebuilds_lost_and_corrupt_indexes(self):
        def overwrite(file):
            with file.open("r+b") as opened:
                opened.write(b"garbage")

        damages = [
            shutil.rmtree,
            lambda build: overwrite(next(build.glob("*.idx"))),
            lambda build: overwrite(build / "meta.json"),
            lambda build: next(build.glob("*.term")).write_bytes(b""),
            lambda build: next(build.glob("*.pos")).unlink(),
        ]
        topics = [self.indexed_topic(ORDERS) for _ in damages]
        for is_running in (True, False):
            builds = [next(self.directory(topic).iterdir()) for topic in topics]
            if not is_running:
                self.service.kill()
            for damage, build in zip(damages, builds):
                damage(build)
            if not is_running:
                self.service.restart()
            for topic, build in zip(topics, builds):
                wait_until("the index is replaced", lambda: set(glob.glob(f"{build.parent}/*")) - {str(build)})
                self.wait_for_total(topic, "alice", 3)

    def kill_while_indexing(self, kills, configs=None):
        topic = self.indexed_topic([], configs=configs)
        builds = list(self.directory(topic).iterdir())
        for step in range(kills):
            self.produce(topic, [(str(n), {"step": step}) for n in range(500)])
            wait_until("the step is visible", lambda: self.search(topic, f"step:{step}").json.get("total"))
            files = set(builds[0].iterdir())
            self.produce(topic, [(str(n), {"step": step}) for n in range(500, 1000)])
            wait_until("a segment is being written", lambda: set(builds[0].iterdir()) - files)
            self.service.restart()
        self.wait_for_total(topic, f"step:{kills - 1}", 1000)
        self.assertEqual(self.search(topic).ok()["total"], 1000 if configs else 1000 * kills)
        self.assertEqual(list(self.directory(topic).iterdir()), builds, "the index was rebuilt")

    def test_indexes_each_record_once_after_kills(self):
        self.kill_while_indexing(2)

    @harness.slow
    def test_keeps_one_record_per_key_after_many_kills(self):
        self.kill_while_indexing(12, {"cleanup.policy": "compact"})


class Secured(SearchCase):
    is_secured = True

    def test_needs_read_on_the_topic_on_every_instance(self):
        topic, own_topic = self.indexed_topic(ORDERS), self.topic()
        reader = self.user("reader", f"topic:{topic}=read")
        stranger = self.user("stranger", f"topic:{topic}=describe,write", f"topic:{own_topic}=read,describe-configs")
        query = f"SELECT customer FROM search('{topic}', 'gift')"
        for service in (self.service, self.start_service()):
            self.assertEqual(service.request("GET", f"/v1/indexes/{topic}", user=self.root).ok()["instance"], self.service.url)
            self.assertEqual(self.search(topic, "gift", service, reader).ok()["hits"][0]["key"], "o-2")
            self.assertEqual(self.sql(query, reader, service).ok()["rows"], [["bob"]])
            self.search(topic, "(", service, reader).rejected(40002, "syntax")
            self.search(topic, "gift", service, stranger).rejected(40301, "Read")
            self.search(topic, "gift", service, stranger, forwarded=True).rejected(40301, "Read")
            self.search(own_topic, "gift", service, stranger, index=topic).rejected(40401)
            self.assertGreaterEqual(self.sql(query, stranger, service).status, 400)
            self.assertEqual(service.request("POST", "/v1/search", {"topic": topic}).status, 401)
        self.search(topic, "gift", service, forwarded=True).rejected(50302, "being assigned")

        self.service.request("POST", "/v1/indexes", {"name": "a", "topic": topic, "index": {}}, reader).rejected(40301, "DescribeConfigs")
        with_model = {"name": "b", "topic": own_topic, "index": {"vectors": {"model": "/etc"}}}
        self.service.request("POST", "/v1/indexes", with_model, stranger).rejected(40301, "Alter")


@harness.slow
class Failover(SearchCase):
    is_secured = True
    service_flags = ("--analytics-advertise", "http://analytics.invalid:8084")

    def test_never_forwards_in_clear_text_and_rebuilds_on_another_instance(self):
        topic = self.indexed_topic(ORDERS)
        other = self.start_service()
        self.search(topic, "alice", other).rejected(50302, "unencrypted")
        self.service.kill()
        self.addCleanup(self.service.start)
        self.wait_for_total(topic, "alice", 3, service=other)


@harness.tailwater_only
class Encrypted(SearchCase):
    broker_flags = ("--encryption-key", "env:MASTER_KEY")

    @classmethod
    def setUpClass(cls):
        with unittest.mock.patch.dict("os.environ", MASTER_KEY=secrets.token_hex(32)):
            super().setUpClass()

    def test_an_index_needs_the_consent_of_the_operator(self):
        spec = {"name": "index", "topic": self.topic(), "index": {}}
        self.service.request("POST", "/v1/indexes", spec).rejected(40002, "--analytics-index-encrypted")
        self.service.words.append("--analytics-index-encrypted=true")
        self.service.restart()
        self.assertEqual(self.offsets(self.indexed_topic(ORDERS), "bob"), [2])
