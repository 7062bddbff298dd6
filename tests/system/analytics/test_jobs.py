"""What all jobs have in common: their life cycle, failures, dead letters and assignment."""

import collections
import contextlib
import os
from pathlib import Path

import pytest
from confluent_kafka.admin import NewPartitions

from system.analytics.jobs import UNDECODABLE, orders
from system.harness.deployment import unique
from system.harness.waiting import wait_until
from system.harness.web import request

pytestmark = pytest.mark.brokers("standalone", "kafka")


def test_paused_job_stays_paused_across_a_restart_and_then_resumes(broker, service, jobs):
    topic = broker.topic()
    broker.produce(topic, orders(5))
    name = jobs.create(jobs.sink_spec(topic))
    jobs.assert_delivered(name, range(5))
    jobs.act(name, "pause")
    broker.produce(topic, orders(5, 8))
    service.restart()
    status = service.wait_for_state("sinks", name, "paused")["status"]
    assert status["partitions"] == [{"partition": 0, "start_offset": 0, "committed_offset": 5, "end_offset": 8}]
    jobs.act(name, "resume")
    assert jobs.assert_delivered(name, range(8))["records_written"] == 8
    assert (
        f'tailwater_analytics_job_records_written_total{{kind="sink",name="{name}"}} 8'
        in service.request("GET", "/metrics").body.decode()
    )


def test_starts_at_the_end_follows_new_partitions_and_ignores_aborted_records(broker, jobs):
    topic = broker.topic()
    broker.produce(topic, orders(5))
    name = jobs.create(jobs.sink_spec(topic, start="latest"))
    producer = broker.producer({"transactional.id": topic})
    producer.init_transactions()
    for value, end in ('{"id": 99}', producer.abort_transaction), ('{"id": 5}', producer.commit_transaction):
        producer.begin_transaction()
        producer.produce(topic, value)
        producer.flush()
        end()
    broker.admin.create_partitions([NewPartitions(topic, 2)])[topic].result()
    wait_until("the partition exists", lambda: len(broker.admin.list_topics(topic).topics[topic].partitions) == 2)
    broker.produce(topic, orders(6, 8), partition=1)
    jobs.assert_delivered(name, range(5, 8))


def test_bad_record_stops_the_job_until_it_may_skip(broker, service, jobs):
    topic = broker.topic()
    broker.produce(topic, [*orders(3), UNDECODABLE, *orders(3, 6)])
    name = jobs.create(spec := jobs.sink_spec(topic))
    service.wait_for_state("sinks", name, "failed", f"{topic}-0 at offset 3")
    assert jobs.ids(name) == [0, 1, 2]
    service.request("PUT", f"/v1/sinks/{name}", {**spec, "on_error": "skip"}).ok()
    status = jobs.assert_delivered(name, range(6))
    assert (status["records_written"], status["records_rejected"]) == (6, 1)
    assert "at offset 3" in status["warning"]


def test_dead_letter_is_written_once_although_the_job_is_killed_before_its_commit(broker, service, jobs):
    topic, dead = broker.topic(), unique("dead")
    broker.produce(topic, orders(3))
    name = jobs.create(jobs.sink_spec(topic, 3_600_000, on_error="dead-letter", dead_letter_topic=dead))
    jobs.assert_delivered(name, range(3))
    broker.produce(topic, [("key", UNDECODABLE)], headers={"trace": "1", "tailwater.dlq.topic": "forged"})
    wait_until("the dead letter is written", lambda: broker.consume(dead))
    service.kill()
    broker.produce(topic, [UNDECODABLE, *orders(3, 5)])
    service.start()
    jobs.assert_delivered(name, range(5))
    letters = wait_until("the second is committed", lambda: len(found := broker.consume(dead)) > 1 and found)
    assert [dict(letter.headers())["tailwater.dlq.offset"] for letter in letters] == [b"3", b"4"]
    headers = letters[0].headers()
    assert (letters[0].key(), letters[0].value(), headers[0]) == (b"key", UNDECODABLE, ("trace", b"1"))
    assert [value for key, value in headers if key == "tailwater.dlq.topic"] == [topic.encode()]
    assert b"schema 32639" in dict(headers)["tailwater.dlq.error"]


def produce_compressed(broker, topic, value):
    producer = broker.producer(
        {"compression.type": "zstd", "message.max.bytes": 100 << 20, "enable.idempotence": False}
    )
    producer.produce(topic, value)
    assert producer.flush(120) == 0


def test_dead_letters_that_exceed_a_batch_are_written_and_replayed(broker, cli, jobs):
    topic, dead = broker.topic(configs={"max.message.bytes": "20000"}), unique("dead")
    values = [UNDECODABLE + os.urandom(15_000) for _ in range(4)] + [UNDECODABLE + bytes(100_000)]
    broker.produce(topic, orders(1))
    for value in values:
        produce_compressed(broker, topic, value)
    name = jobs.create(jobs.sink_spec(topic, on_error="dead-letter", dead_letter_topic=dead))
    jobs.assert_delivered(name, [0])
    jobs.act(name, "pause")
    wait_until("the dead letters are committed", lambda: len(broker.consume(dead)) == 5)
    cli.run("dlq", "replay", dead, "--origin", topic)
    wait_until("the records are replayed", lambda: [record.value() for record in broker.consume(topic)[6:]] == values)


def test_dead_letter_of_a_record_that_does_not_fit_has_only_its_origin(broker, service, cli, jobs):
    topic, dead, copy = broker.topic(), broker.topic(configs={"max.message.bytes": "5000"}), broker.topic()
    broker.produce(topic, [*orders(1), UNDECODABLE, ("key", UNDECODABLE + os.urandom(10_000)), UNDECODABLE])
    produce_compressed(broker, topic, b"a" * (33 << 20))
    name = jobs.create(jobs.index_spec(topic, on_error="dead-letter", dead_letter_topic=dead))
    assert "exceeds 32 MiB" in service.wait_until_caught_up("indexes", name)["status"]["warning"]
    letters = wait_until("the dead letters are committed", lambda: len(found := broker.consume(dead)) > 3 and found)
    origins = [(dict(letter.headers())["tailwater.dlq.offset"], letter.value()) for letter in letters]
    assert origins == [(b"1", UNDECODABLE), (b"2", None), (b"3", UNDECODABLE), (b"4", None)]
    cli.run("dlq", "replay", dead, "--to", copy, says="cannot replay 2 records")
    wait_until(
        "the others are replayed", lambda: [record.value() for record in broker.consume(copy)] == [UNDECODABLE] * 2
    )


@pytest.mark.slow
def test_status_shows_that_a_transaction_blocks_the_dead_letter_topic(broker, service, jobs):
    topic, dead = broker.topic(), broker.topic()
    producer = broker.producer({"transactional.id": dead, "transaction.timeout.ms": 600_000})
    producer.init_transactions()
    producer.begin_transaction()
    producer.produce(dead, "open")
    producer.flush()
    broker.produce(topic, [*orders(2), UNDECODABLE])
    name = jobs.create(jobs.sink_spec(topic, on_error="dead-letter", dead_letter_topic=dead))
    service.wait_for_state("sinks", name, "retrying", "open transaction")
    producer.abort_transaction()
    jobs.assert_delivered(name, range(2))


def test_deleted_index_stops_decoding_expensive_records(broker, service, jobs):
    def has_no_writer():
        with contextlib.suppress(OSError):
            return not any(
                "tantivy" in path.read_text() for path in Path(f"/proc/{service.process.pid}/task").glob("*/comm")
            )

    topic = broker.topic()
    schema = request(
        "POST", f"{service.registry}/subjects/{topic}-value/versions", {"schema": '{"type": "array", "items": "null"}'}
    ).ok()
    # Each is an Avro array of two billion nulls.
    broker.produce(topic, [b"\0" + schema["id"].to_bytes(4, "big") + b"\xfe\xff\xff\xff\x0f\0"] * 2000)
    name = jobs.create(jobs.index_spec(topic, on_error="skip"))
    service.wait_for_state("indexes", name, "running")
    service.request("DELETE", f"/v1/indexes/{name}")
    wait_until("the writer's threads have ended", has_no_writer, 60)


def test_new_sink_of_an_existing_table_reads_added_partitions_from_their_start(broker, service, jobs):
    topic = broker.topic()
    broker.produce(topic, orders(2))
    name = jobs.create(spec := jobs.sink_spec(topic))
    jobs.assert_delivered(name, range(2))
    jobs.act(name, "pause")
    service.request("DELETE", f"/v1/sinks/{name}")
    # With many partitions, the sink reports a status before it has started to read. That status must show the lag.
    broker.admin.create_partitions([NewPartitions(topic, 1000)])[topic].result()
    wait_until("the partitions exist", lambda: len(broker.admin.list_topics(topic).topics[topic].partitions) == 1000)
    broker.produce(topic, orders(2, 4), partition=1)
    jobs.assert_delivered(jobs.create({**spec, "start": "latest"}), range(4))
    broker.delete_topic(topic)


def test_sink_waits_for_a_record_with_its_partition_column(broker, service, jobs):
    spec = jobs.sink_spec(topic := broker.topic())
    spec["sink"]["partition_by"] = "id"
    broker.produce(topic, [("key", None)])
    service.wait_for_state("sinks", jobs.create(spec), "retrying", "no such column")
    broker.produce(topic, orders(2))
    assert service.wait_until_caught_up("sinks", spec["name"])["status"]["records_written"] == 3


def test_index_that_started_at_the_end_does_not_hide_older_records(broker, service, jobs):
    topic = broker.topic()
    broker.produce(topic, orders(2))
    for start, total, warnings in ("latest", 0, 1), ("earliest", 2, 0):
        service.wait_until_caught_up("indexes", jobs.create(jobs.index_spec(topic, start=start)))
        found = service.request("POST", "/v1/search", {"topic": topic, "query": ""}).ok()
        assert (found["total"], sum("--start latest" in text for text in found["warnings"])) == (total, warnings)


def test_each_loss_to_retention_must_be_accepted(broker, service, jobs):
    topic = broker.topic()
    broker.produce(topic, orders(2))
    name, expected = jobs.create(jobs.sink_spec(topic)), [0, 1]
    jobs.assert_delivered(name, expected)
    for first in 2, 6:
        jobs.act(name, "pause")
        broker.produce(topic, orders(first, first + 4))
        broker.delete_records(topic, first + 3)
        jobs.act(name, "resume")
        service.wait_for_state("sinks", name, "failed", loss := f"offsets {first} to {first + 2}")
        jobs.act(name, "resume", {"skip_deleted": True})
        expected.append(first + 3)
        assert loss in jobs.assert_delivered(name, expected)["warning"]


def test_recreated_topic_fails_a_sink(broker, service, jobs):
    topic = broker.topic()
    broker.produce(topic, orders(2))
    name = jobs.create(jobs.sink_spec(topic))
    jobs.assert_delivered(name, range(2))
    # The job's position is valid in the new topic too.
    with service.paused():
        broker.delete_topic(topic)
        broker.produce(broker.topic(name=topic), orders(10, 20))
    service.wait_for_state("sinks", name, "failed", "was deleted and created again")
    assert jobs.ids(name) == [0, 1]


def test_invalid_requests_are_explained(broker, service, jobs):
    topic = broker.topic()
    name = jobs.create(spec := jobs.index_spec(topic))
    for change, code, says in [
        ({"name": name}, 40901, "already exists"),
        ({"name": "../up"}, 40002, "invalid index name"),
        ({"topic": "missing"}, 40401, "topic missing does not exist"),
        ({"on_eror": "skip"}, 40002, "unknown field `on_eror`"),
        ({"on_error": "dead-letter"}, 40002, "needs a dead-letter topic"),
        ({"on_error": "dead-letter", "dead_letter_topic": topic}, 40002, "must differ"),
        ({"on_error": "dead-letter", "dead_letter_topic": "_tailwater_jobs"}, 40002, "internal topic"),
        (
            {"on_error": "dead-letter", "dead_letter_topic": broker.topic(configs={"cleanup.policy": "compact"})},
            40002,
            "is compacted",
        ),
        ({"topic": "x" * 40_000}, 41301, "exceeds the limit"),
    ]:
        service.request("POST", "/v1/indexes", {**spec, "name": "other", **change}).rejected(code, says)
    service.request("PUT", f"/v1/indexes/{name}", {**spec, "topic": broker.topic()}).rejected(
        40002, "cannot change the topic"
    )
    service.request("GET", f"/v1/sinks/{name}").rejected(40401)


def test_job_continues_after_the_broker_is_killed(broker, service, jobs):
    topic = broker.topic(3)
    name = jobs.create(jobs.sink_spec(topic))
    for first in 0, 100, 200:
        broker.produce(topic, orders(first, first + 100))
        broker.restart()
    broker.produce(topic, orders(300, 301))
    service.wait_for_job(
        "sinks", name, lambda job: sum(one["committed_offset"] for one in job["status"]["partitions"]) == 301
    )
    assert jobs.ids(name) == list(range(301))


def test_jobs_spread_over_instances_and_move_when_one_dies(broker, service, jobs, start_service):
    topic = broker.topic()
    broker.produce(topic, orders(5))
    names = [jobs.create(jobs.sink_spec(topic)) for _ in range(4)]
    other = start_service()
    even = {service.url: 2, other.url: 2}
    wait_until(
        "each instance has two",
        lambda: collections.Counter(job["instance"] for job in other.request("GET", "/v1/sinks").ok()) == even,
    )
    other.kill()
    broker.produce(topic, orders(5, 10))
    for name in names:
        jobs.assert_delivered(name, range(10))
