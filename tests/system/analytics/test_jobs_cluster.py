"""Jobs on a cluster of three nodes, which are killed in turn."""
import tempfile
from pathlib import Path

import harness
import test_jobs
from confluent_kafka.admin import AdminClient
from local_cluster import NODES, LocalCluster
from test_jobs import UNDECODABLE, orders
from waiting import wait_until


@harness.slow
@harness.tailwater_only
class LeaderFailover(test_jobs.JobsCase):
    @classmethod
    def setUpClass(cls):
        cls.work = cls.secrets = Path(cls.enterClassContext(tempfile.TemporaryDirectory(ignore_cleanup_errors=True)))
        cls.cluster = LocalCluster(cls.work, ["broker.session.timeout.ms=6000", "default.replication.factor=3"], ["--shards", "1"])
        cls.addClassCleanup(cls.cluster.kill)
        cls.cluster.form()
        cls.bootstrap = ",".join(f"127.0.0.1:{port}" for port in cls.cluster.ports.values())
        cls.admin = AdminClient({"bootstrap.servers": cls.bootstrap, "log_level": 0})
        cls.addClassCleanup(delattr, cls, "admin")
        cls.connection_flags = ["-b", cls.cluster.address]
        cls.service = cls.new_service()
        cls.addClassCleanup(cls.service.close)
        cls.service.start()

    def is_replicated(self):
        return all(len(one.isrs) == 3 for topic in self.admin.list_topics(timeout=60).topics.values() for one in topic.partitions.values())

    def test_rows_documents_and_dead_letters_are_written_once(self):
        topic, producer, count = self.topic(3), self.producer(), 0
        sink = self.create(self.sink_spec(topic, on_error="dead-letter", dead_letter_topic="dead"))
        index = self.create(self.index_spec(topic, on_error="skip"))

        def has_committed_all(job):
            self.assertNotEqual(job["status"]["state"], "failed", job)
            return sum(one["committed_offset"] for one in job["status"]["partitions"]) == 2 * count

        for node in NODES:
            wait_until("all replicas are in sync", self.is_replicated, 120)
            for order in orders(count, count := count + 100):
                for value in harness.encoded(order), UNDECODABLE:
                    producer.produce(topic, value, partition=order["id"] % 3)
                self.assertEqual(producer.flush(120), 0)
                if order["id"] == count - 50:
                    self.cluster.processes[node].kill()
                    self.cluster.processes[node].wait()
            self.service.wait_for_job("sinks", sink, has_committed_all)
            self.service.wait_for_job("indexes", index, has_committed_all)
            self.assertEqual(self.ids(sink), list(range(count)))
            self.assertEqual(self.service.request("POST", "/v1/search", {"topic": topic, "query": ""}).ok()["total"], count)
            self.cluster.start(node)
        letters = wait_until("all dead letters are committed", lambda: len(found := self.consume("dead")) >= count and found)
        self.assertEqual(len(letters), count)
