"""Jobs on a cluster of three nodes, which are killed in turn."""

import pytest

from system.analytics.jobs import UNDECODABLE, orders
from system.harness.deployment import encoded
from system.harness.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.brokers("cluster")]


@pytest.fixture(scope="module")
def broker(unstarted_broker):
    return unstarted_broker.configure({"broker.session.timeout.ms": 6000, "default.replication.factor": 3}).start()


def is_replicated(broker):
    return all(
        len(one.isrs) == 3
        for topic in broker.admin.list_topics(timeout=60).topics.values()
        for one in topic.partitions.values()
    )


def test_rows_documents_and_dead_letters_are_written_once(broker, service, jobs):
    topic, producer, count = broker.topic(3), broker.producer(), 0
    sink = jobs.create(jobs.sink_spec(topic, on_error="dead-letter", dead_letter_topic="dead"))
    index = jobs.create(jobs.index_spec(topic, on_error="skip"))

    def has_committed_all(job):
        assert job["status"]["state"] != "failed", job
        return sum(one["committed_offset"] for one in job["status"]["partitions"]) == 2 * count

    for node in broker.running():
        wait_until("all replicas are in sync", lambda: is_replicated(broker), 120)
        for order in orders(count, count := count + 100):
            for value in encoded(order), UNDECODABLE:
                producer.produce(topic, value, partition=order["id"] % 3)
            assert producer.flush(120) == 0
            if order["id"] == count - 50:
                node.kill()
        status = service.wait_for_job("sinks", sink, has_committed_all)["status"]
        assert (status["records_written"], status["records_rejected"]) == (count, count)
        service.wait_for_job("indexes", index, has_committed_all)
        assert jobs.ids(sink) == list(range(count))
        assert service.request("POST", "/v1/search", {"topic": topic, "query": ""}).ok()["total"] == count
        node.start()
    letters = wait_until(
        "all dead letters are committed", lambda: len(found := broker.consume("dead")) >= count and found
    )
    assert len(letters) == count
