"""What all jobs have in common: their life cycle, failures, dead letters, assignment and permissions."""
import collections
import contextlib
import os
import time
from pathlib import Path
from unittest import mock

import brokers
import duckdb
import harness
from confluent_kafka.admin import NewPartitions
from stack import request, unique
from waiting import wait_until


def orders(*bounds):
    return [{"id": number} for number in range(*bounds)]


# A record in Confluent's wire format whose schema does not exist.
UNDECODABLE = b"\0\0\0\x7f\x7fpayload"


class JobsCase(harness.Case):
    root = None

    def sink_spec(self, topic, interval_ms=100, **settings):
        name = unique("sink")
        return {"name": name, "topic": topic, "sink": {"parquet": str(self.work / name), "commit_interval_ms": interval_ms}, **settings}

    def index_spec(self, topic, **settings):
        return {"name": unique("index"), "topic": topic, "index": {}, **settings}

    def create(self, spec, user=None):
        path = "/v1/sinks" if "sink" in spec else "/v1/indexes"
        self.service.request("POST", path, spec, user).ok(201)
        self.addCleanup(self.service.request, "DELETE", f"{path}/{spec['name']}", user=self.root)
        return spec["name"]

    def act(self, name, action, body=None):
        return self.service.request("POST", f"/v1/sinks/{name}/{action}", body).ok()

    def ids(self, name):
        return [row[0] for row in duckdb.sql(f"SELECT id FROM '{self.work / name}/**/*.parquet' ORDER BY id").fetchall()]

    def assert_delivered(self, name, ids, **options):
        job = self.service.wait_until_caught_up("sinks", name, **options)
        self.assertEqual(self.ids(name), list(ids))
        return job["status"]


class Jobs(JobsCase):
    def test_paused_job_stays_paused_across_a_restart_and_then_resumes(self):
        topic = self.topic()
        self.produce(topic, orders(5))
        name = self.create(self.sink_spec(topic))
        self.assert_delivered(name, range(5))
        self.act(name, "pause")
        self.produce(topic, orders(5, 8))
        self.service.restart()
        status = self.service.wait_for_state("sinks", name, "paused")["status"]
        self.assertEqual(status["partitions"], [{"partition": 0, "committed_offset": 5, "end_offset": 8}])
        self.act(name, "resume")
        self.assertEqual(self.assert_delivered(name, range(8))["records_written"], 8)
        self.assertIn(f'tailwater_analytics_job_records_written_total{{kind="sink",name="{name}"}} 8', self.service.request("GET", "/metrics").body.decode())

    def test_starts_at_the_end_follows_new_partitions_and_ignores_aborted_records(self):
        topic = self.topic()
        self.produce(topic, orders(5))
        name = self.create(self.sink_spec(topic, start="latest"))
        producer = self.producer({"transactional.id": topic})
        producer.init_transactions()
        for value, end in ('{"id": 99}', producer.abort_transaction), ('{"id": 5}', producer.commit_transaction):
            producer.begin_transaction()
            producer.produce(topic, value)
            producer.flush()
            end()
        self.admin.create_partitions([NewPartitions(topic, 2)])[topic].result()
        wait_until("the partition exists", lambda: len(self.admin.list_topics(topic).topics[topic].partitions) == 2)
        self.produce(topic, orders(6, 8), partition=1)
        self.assert_delivered(name, range(5, 8))

    def test_bad_record_stops_the_job_until_it_may_skip(self):
        topic = self.topic()
        self.produce(topic, [*orders(3), UNDECODABLE, *orders(3, 6)])
        name = self.create(spec := self.sink_spec(topic))
        self.service.wait_for_state("sinks", name, "failed", f"{topic}-0 at offset 3")
        self.assertEqual(self.ids(name), [0, 1, 2])
        self.service.request("PUT", f"/v1/sinks/{name}", {**spec, "on_error": "skip"}).ok()
        status = self.assert_delivered(name, range(6))
        self.assertEqual((status["records_written"], status["records_rejected"]), (6, 1))
        self.assertIn("at offset 3", status["warning"])

    def test_dead_letter_is_written_once_although_the_job_is_killed_before_its_commit(self):
        topic, dead = self.topic(), unique("dead")
        self.produce(topic, orders(3))
        name = self.create(self.sink_spec(topic, 3_600_000, on_error="dead-letter", dead_letter_topic=dead))
        self.assert_delivered(name, range(3))
        self.produce(topic, [("key", UNDECODABLE)], headers={"trace": "1", "tailwater.dlq.topic": "forged"})
        wait_until("the dead letter is written", lambda: self.consume(dead))
        self.service.kill()
        self.produce(topic, [UNDECODABLE, *orders(3, 5)])
        self.service.start()
        self.assert_delivered(name, range(5))
        letters = wait_until("the second is committed", lambda: len(found := self.consume(dead)) > 1 and found)
        self.assertEqual([dict(letter.headers())["tailwater.dlq.offset"] for letter in letters], [b"3", b"4"])
        headers = letters[0].headers()
        self.assertEqual((letters[0].key(), letters[0].value(), headers[0]), (b"key", UNDECODABLE, ("trace", b"1")))
        self.assertEqual([value for key, value in headers if key == "tailwater.dlq.topic"], [topic.encode()])
        self.assertIn(b"schema 32639", dict(headers)["tailwater.dlq.error"])

    def produce_compressed(self, topic, value):
        producer = self.producer({"compression.type": "zstd", "message.max.bytes": 100 << 20, "enable.idempotence": False})
        producer.produce(topic, value)
        self.assertEqual(producer.flush(120), 0)

    def test_dead_letters_that_exceed_a_batch_are_written_and_replayed(self):
        topic, dead = self.topic(configs={"max.message.bytes": "20000"}), unique("dead")
        values = [UNDECODABLE + os.urandom(15_000) for _ in range(4)] + [UNDECODABLE + bytes(100_000)]
        self.produce(topic, orders(1))
        for value in values:
            self.produce_compressed(topic, value)
        name = self.create(self.sink_spec(topic, on_error="dead-letter", dead_letter_topic=dead))
        self.assert_delivered(name, [0])
        self.act(name, "pause")
        wait_until("the dead letters are committed", lambda: len(self.consume(dead)) == 5)
        self.cli.run("dlq", "replay", dead, "--origin", topic)
        wait_until("the records are replayed", lambda: [record.value() for record in self.consume(topic)[6:]] == values)

    def test_dead_letter_of_a_record_that_does_not_fit_has_only_its_origin(self):
        topic, dead, copy = self.topic(), self.topic(configs={"max.message.bytes": "5000"}), self.topic()
        self.produce(topic, [*orders(1), UNDECODABLE, ("key", UNDECODABLE + os.urandom(10_000)), UNDECODABLE])
        self.produce_compressed(topic, b"a" * (33 << 20))
        name = self.create(self.index_spec(topic, on_error="dead-letter", dead_letter_topic=dead))
        self.assertIn("exceeds 32 MiB", self.service.wait_until_caught_up("indexes", name)["status"]["warning"])
        letters = wait_until("the dead letters are committed", lambda: len(found := self.consume(dead)) > 3 and found)
        origins = [(dict(letter.headers())["tailwater.dlq.offset"], letter.value()) for letter in letters]
        self.assertEqual(origins, [(b"1", UNDECODABLE), (b"2", None), (b"3", UNDECODABLE), (b"4", None)])
        self.cli.run("dlq", "replay", dead, "--to", copy, says="cannot replay 2 records")
        wait_until("the others are replayed", lambda: [record.value() for record in self.consume(copy)] == [UNDECODABLE] * 2)

    @harness.slow
    def test_status_shows_that_a_transaction_blocks_the_dead_letter_topic(self):
        topic, dead = self.topic(), self.topic()
        producer = self.producer({"transactional.id": dead, "transaction.timeout.ms": 600_000})
        producer.init_transactions()
        producer.begin_transaction()
        producer.produce(dead, "open")
        producer.flush()
        self.produce(topic, [*orders(2), UNDECODABLE])
        name = self.create(self.sink_spec(topic, on_error="dead-letter", dead_letter_topic=dead))
        self.service.wait_for_state("sinks", name, "retrying", "open transaction")
        producer.abort_transaction()
        self.assert_delivered(name, range(2))

    def test_deleted_index_stops_decoding_expensive_records(self):
        def has_no_writer():
            with contextlib.suppress(OSError):
                return not any("tantivy" in path.read_text() for path in Path(f"/proc/{self.service.process.pid}/task").glob("*/comm"))

        topic = self.topic()
        schema = request("POST", f"{self.service.registry}/subjects/{topic}-value/versions", {"schema": '{"type": "array", "items": "null"}'}).ok()
        # Each is an Avro array of two billion nulls.
        self.produce(topic, [b"\0" + schema["id"].to_bytes(4, "big") + b"\xfe\xff\xff\xff\x0f\0"] * 2000)
        name = self.create(self.index_spec(topic, on_error="skip"))
        self.service.wait_for_state("indexes", name, "running")
        self.service.request("DELETE", f"/v1/indexes/{name}")
        wait_until("the writer's threads have ended", has_no_writer, 60)

    def test_new_sink_of_an_existing_table_reads_added_partitions_from_their_start(self):
        topic = self.topic()
        self.produce(topic, orders(2))
        name = self.create(spec := self.sink_spec(topic))
        self.assert_delivered(name, range(2))
        self.act(name, "pause")
        self.service.request("DELETE", f"/v1/sinks/{name}")
        self.admin.create_partitions([NewPartitions(topic, 2)])[topic].result()
        wait_until("the partition exists", lambda: len(self.admin.list_topics(topic).topics[topic].partitions) == 2)
        self.produce(topic, orders(2, 4), partition=1)
        self.assert_delivered(self.create({**spec, "start": "latest"}), range(4))

    def test_sink_waits_for_a_record_with_its_partition_column(self):
        spec = self.sink_spec(topic := self.topic())
        spec["sink"]["partition_by"] = "id"
        self.produce(topic, [("key", None)])
        self.service.wait_for_state("sinks", self.create(spec), "retrying", "no such column")
        self.produce(topic, orders(2))
        self.assertEqual(self.service.wait_until_caught_up("sinks", spec["name"])["status"]["records_written"], 3)

    def test_index_that_started_at_the_end_does_not_hide_older_records(self):
        topic = self.topic()
        self.produce(topic, orders(2))
        for start, total, warnings in ("latest", 0, 1), ("earliest", 2, 0):
            self.service.wait_until_caught_up("indexes", self.create(self.index_spec(topic, start=start)))
            found = self.service.request("POST", "/v1/search", {"topic": topic, "query": ""}).ok()
            self.assertEqual((found["total"], sum("--start latest" in text for text in found["warnings"])), (total, warnings))

    def test_each_loss_to_retention_must_be_accepted(self):
        topic = self.topic()
        self.produce(topic, orders(2))
        name, expected = self.create(self.sink_spec(topic)), [0, 1]
        self.assert_delivered(name, expected)
        for first in 2, 6:
            self.act(name, "pause")
            self.produce(topic, orders(first, first + 4))
            self.delete_records(topic, first + 3)
            self.act(name, "resume")
            self.service.wait_for_state("sinks", name, "failed", loss := f"offsets {first} to {first + 2}")
            self.act(name, "resume", {"skip_deleted": True})
            expected.append(first + 3)
            self.assertIn(loss, self.assert_delivered(name, expected)["warning"])

    def test_recreated_topic_fails_a_sink(self):
        topic = self.topic()
        self.produce(topic, orders(2))
        name = self.create(self.sink_spec(topic))
        self.assert_delivered(name, range(2))
        # The job's position is valid in the new topic too.
        self.service.suspend()
        self.delete_topic(topic)
        self.produce(self.topic(name=topic), orders(10, 20))
        self.service.wake()
        self.service.wait_for_state("sinks", name, "failed", "was deleted and created again")
        self.assertEqual(self.ids(name), [0, 1])

    def test_invalid_requests_are_explained(self):
        topic = self.topic()
        name = self.create(spec := self.index_spec(topic))
        for change, code, says in [
            ({"name": name}, 40901, "already exists"),
            ({"name": "../up"}, 40002, "invalid index name"),
            ({"topic": "missing"}, 40401, "topic missing does not exist"),
            ({"on_eror": "skip"}, 40002, "unknown field `on_eror`"),
            ({"on_error": "dead-letter"}, 40002, "needs a dead-letter topic"),
            ({"on_error": "dead-letter", "dead_letter_topic": topic}, 40002, "must differ"),
            ({"on_error": "dead-letter", "dead_letter_topic": "_tailwater_jobs"}, 40002, "internal topic"),
            ({"on_error": "dead-letter", "dead_letter_topic": self.topic(configs={"cleanup.policy": "compact"})}, 40002, "is compacted"),
            ({"topic": "x" * 40_000}, 41301, "exceeds the limit"),
        ]:
            self.service.request("POST", "/v1/indexes", {**spec, "name": "other", **change}).rejected(code, says)
        self.service.request("PUT", f"/v1/indexes/{name}", {**spec, "topic": self.topic()}).rejected(40002, "cannot change the topic")
        self.service.request("GET", f"/v1/sinks/{name}").rejected(40401)


class Failover(JobsCase):
    def test_job_continues_after_the_broker_is_killed(self):
        topic = self.topic(3)
        name = self.create(self.sink_spec(topic))
        for first in 0, 100, 200:
            self.produce(topic, orders(first, first + 100))
            self.restart_broker()
        self.produce(topic, orders(300, 301))
        self.service.wait_for_job("sinks", name, lambda job: sum(one["committed_offset"] for one in job["status"]["partitions"]) == 301)
        self.assertEqual(self.ids(name), list(range(301)))

    def test_jobs_spread_over_instances_and_move_when_one_dies(self):
        topic = self.topic()
        self.produce(topic, orders(5))
        names = [self.create(self.sink_spec(topic)) for _ in range(4)]
        other = self.start_service()
        even = {self.service.url: 2, other.url: 2}
        wait_until("each instance has two", lambda: collections.Counter(job["instance"] for job in other.request("GET", "/v1/sinks").ok()) == even)
        other.kill()
        self.produce(topic, orders(5, 10))
        for name in names:
            self.assert_delivered(name, range(10))


class Permissions(JobsCase):
    is_secured = True

    def reader(self, topic, *grants):
        return self.user(unique("user"), f"topic:{topic}=read,describe-configs", *grants)

    def test_job_runs_with_its_owners_permissions(self):
        topic = self.topic()
        owner = self.reader(topic, "cluster=alter")
        user, password = owner.split(":")
        self.produce(topic, orders(3))
        name = self.create(self.sink_spec(topic), owner)
        self.assert_delivered(name, range(3), user=owner)
        self.cli.run("acls", "deny", user, "read", f"topic:{topic}")
        job = self.service.wait_for_state("sinks", name, "retrying", "TOPIC_AUTHORIZATION_FAILED", user=self.root)
        self.assertEqual(job["owner"], f"User:{user}")
        self.assertFalse([record for record in self.consume("_tailwater_jobs") if password.encode() in (record.value() or b"")])

    def test_callers_see_and_change_only_what_they_may(self):
        topic, request = self.topic(), self.service.request
        owner, reader, stranger = self.reader(topic), self.reader(topic), self.reader("other")
        path = f"/v1/indexes/{self.create(self.index_spec(topic), owner)}"
        request("GET", path).rejected(40101)
        request("GET", path, user=stranger).rejected(40401)
        self.assertEqual(request("GET", "/v1/indexes", user=stranger).ok(), [])
        request("POST", "/v1/indexes", self.index_spec(topic), stranger).rejected(40301, "Read on topic")
        request("POST", "/v1/sinks", self.sink_spec(topic), owner).rejected(40301, "Alter on the cluster")
        request("POST", "/v1/indexes", self.index_spec(topic, credentials_secret="any"), owner).rejected(40301, "Alter on the cluster")
        request("POST", "/v1/indexes", self.index_spec(topic, on_error="dead-letter", dead_letter_topic="dead"), owner).rejected(40301, "on topic dead")
        request("GET", path, user=reader).ok()
        request("DELETE", path, user=reader).rejected(40301, "its owner")
        request("POST", f"{path}/pause", user=owner).ok()
        for _ in range(7):
            self.create(self.index_spec(topic), owner)
        request("POST", "/v1/indexes", self.index_spec(topic), owner).rejected(40901, "at most 8 jobs")

    def test_job_can_log_in_with_a_secret(self):
        topic, dead = self.topic(), unique("dead")
        self.produce(topic, [*orders(3), UNDECODABLE])
        user = self.reader(topic, f"topic:{dead}=read,write", f"transactional-id:tailwater-dlq-{dead}-*=write")
        self.properties(user, self.secrets / "loader")
        self.service.request("POST", "/v1/sinks", self.sink_spec(self.topic(), credentials_secret="loader"), self.root).rejected(40301, "the job's user needs Read")
        name = self.create(self.sink_spec(topic, credentials_secret="loader", on_error="dead-letter", dead_letter_topic=dead), self.root)
        self.assertEqual(self.assert_delivered(name, range(3), user=self.root)["records_rejected"], 1)


@harness.slow
class ShortTokens(JobsCase):
    is_secured = True

    @classmethod
    def setUpClass(cls):
        with mock.patch.object(brokers, "ACL_CONFIGS", [*brokers.ACL_CONFIGS, "delegation.token.max.lifetime.ms=8000", "connections.max.reauth.ms=60000"]):
            super().setUpClass()

    def test_job_outlives_the_maximum_lifetime_of_a_token(self):
        topic = self.topic()
        self.produce(topic, orders(1))
        name = self.create(self.sink_spec(topic), self.root)
        self.assert_delivered(name, range(1), user=self.root)
        time.sleep(9)
        self.produce(topic, orders(1, 2))
        self.assert_delivered(name, range(2), user=self.root)


class NoTokens(JobsCase):
    is_secured = True

    @classmethod
    def setUpClass(cls):
        with mock.patch.object(brokers, "ACL_CONFIGS", [line for line in brokers.ACL_CONFIGS if "delegation" not in line]):
            super().setUpClass()

    def test_job_needs_a_secret(self):
        topic = self.topic()
        self.produce(topic, orders(1))
        self.service.request("POST", "/v1/sinks", self.sink_spec(topic), self.root).rejected(40301, "delegation.token.secret.key")
        self.properties(self.root, self.secrets / "root")
        self.assert_delivered(self.create(self.sink_spec(topic, credentials_secret="root"), self.root), [0], user=self.root)
