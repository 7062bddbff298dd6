"""The life of a cluster under the operator, on real Kubernetes nodes and under load from a stock client.

Both versions are the current build. The newer one also supports the test-only feature level, which follows the highest
real one. cluster/test_upgrade.py upgrades from the last release.
"""

import collections
import itertools
import json
import threading

import confluent_kafka
import pytest
from confluent_kafka.admin import AdminClient

from system.deploy import operator
from system.deploy.chart import NAMESPACE
from system.deploy.control_plane import APPS, CORE
from system.deploy.kubernetes import SMALL_BROKERS
from system.deploy.operator import TIMEOUT_S, Operator, Resource
from system.deploy.release import DOMAIN, certificate
from system.harness.cli import BINARY
from system.harness.tools import run
from system.harness.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.kubelet, pytest.mark.timeout(7200)]

OLD_VERSION, NEW_VERSION = "0.1.0", "0.1.1"
TOPIC, PARTITIONS = "orders", 8
BOOTSTRAP_HOST = f"events.{DOMAIN}"
RECORD_INTERVAL_S = 0.05


@pytest.fixture(autouse=True)
def operator_binary():
    operator.build()


class Load:
    """An idempotent producer of numbered records, which remembers those that were acknowledged."""

    def __init__(self, name, config):
        self.name, self.acknowledged, self.errors = name, [], []
        # A record waits through any outage, so none may fail.
        self.producer = confluent_kafka.Producer({**config, "enable.idempotence": True, "message.timeout.ms": 0})
        self.stopping = threading.Event()
        self.thread = threading.Thread(target=self.send, daemon=True)
        self.thread.start()

    def send(self):
        for number in itertools.count():
            if self.stopping.wait(RECORD_INTERVAL_S):
                return
            self.producer.produce(TOPIC, f"{self.name}-{number}", partition=number % PARTITIONS, callback=self.report)
            self.producer.poll(0)

    def report(self, error, record):
        if error:
            self.errors.append(error)
        else:
            self.acknowledged.append(record)

    def wait_for_progress(self):
        """Waits until every partition has acknowledged another record."""
        start = len(self.acknowledged)

        def has_progressed():
            assert self.thread.is_alive() and not self.errors, self.errors
            return len({record.partition() for record in self.acknowledged[start:]}) == PARTITIONS

        wait_until("all partitions acknowledge records", has_progressed, TIMEOUT_S)

    def stop(self):
        self.stopping.set()
        self.thread.join()

    def abandon(self):
        """Stops without waiting for the records in flight, which may or may not be stored."""
        self.stop()
        self.producer.purge()
        self.producer.flush(TIMEOUT_S)
        self.producer.close()

    def finish(self):
        self.stop()
        assert self.producer.flush(TIMEOUT_S) == 0 and not self.errors, self.errors


def read_all(config):
    """Returns how often the topic has each value."""
    consumer = confluent_kafka.Consumer({**config, "group.id": "audit", "enable.partition.eof": True})
    consumer.assign([confluent_kafka.TopicPartition(TOPIC, index, offset=0) for index in range(PARTITIONS)])
    counts, unfinished = collections.Counter(), set(range(PARTITIONS))
    while unfinished:
        record = consumer.poll(TIMEOUT_S)
        assert record is not None, f"partitions {unfinished} do not respond"
        if not record.error():
            counts[record.value()] += 1
            continue
        assert record.error().code() == confluent_kafka.KafkaError._PARTITION_EOF, record.error()
        unfinished.discard(record.partition())
    consumer.close()
    return counts


class Scenario:
    def __init__(self, k8s):
        self.k8s, self.operator = k8s, Operator(k8s)
        for version in (OLD_VERSION, NEW_VERSION):
            k8s.build_image(BINARY, version)
        k8s.add_nodes(4)
        self.config = {"bootstrap.servers": f"{BOOTSTRAP_HOST}:9092"}
        self.acknowledged = []
        self.interrupted_steps = set()

    def pods(self):
        return {pod["metadata"]["name"]: pod for pod in self.k8s.get(f"{CORE}/pods")["items"]}

    def pod_uids(self):
        return {pod["metadata"]["uid"] for pod in self.pods().values()}

    def claim(self, ordinal):
        return self.k8s.get(f"{CORE}/persistentvolumeclaims/data-events-{ordinal}")

    def kill_operator_in_new_step(self):
        """Kills the operator once in each kind of step that it reports for a change."""
        if progress := self.cluster.condition("Progressing", True):
            step = (progress["observedGeneration"], progress["reason"])
            if step not in self.interrupted_steps:
                self.interrupted_steps.add(step)
                print(f"killing the operator at {progress['reason']}: {progress['message']}", flush=True)
                self.operator.kill()

    def wait_until_ready(self):
        self.cluster.wait_for("Ready", meanwhile=self.kill_operator_in_new_step)

    def check_rejected(self, change, reason, undo):
        """Checks that a change is rejected with a reason, and leaves the StatefulSet and its pods as they are."""

        def deployed():
            return self.k8s.get(f"{APPS}/statefulsets/events")["spec"], self.pod_uids()

        before = deployed()
        self.cluster.change(change)
        assert reason in self.cluster.wait_for("Valid", False)["message"]
        assert deployed() == before
        self.cluster.change(undo)

    def check_replicas(self, brokers):
        """Checks that exactly these brokers are listed and have replicas, and that all replicas are in sync."""
        admin = AdminClient(self.config)

        def is_in_sync():
            metadata = admin.list_topics(TOPIC, timeout=TIMEOUT_S)
            partitions = metadata.topics[TOPIC].partitions.values()
            holders = {replica for partition in partitions for replica in partition.replicas}
            return set(metadata.brokers) == holders == brokers and all(len(each.isrs) == 3 for each in partitions)

        wait_until(f"the brokers {brokers} have all replicas in sync", is_in_sync, TIMEOUT_S, 1)
        self.load.wait_for_progress()

    def install(self):
        self.operator.install({"watchNamespaces": [NAMESPACE]})
        assert self.operator.may("get", "secrets", NAMESPACE)
        assert not self.operator.may("get", "secrets", "default")

        spec = {**SMALL_BROKERS, "version": OLD_VERSION, "replicas": 3, "healing": {"delaySeconds": 10}}
        self.cluster = Resource(self.k8s, "Cluster", "events", spec)
        topic = Resource(self.k8s, "Topic", TOPIC, {"cluster": {"name": "events"}, "partitions": PARTITIONS})
        self.wait_until_ready()
        topic.wait_for("Ready")
        self.load = Load("plain", self.config)
        self.check_replicas({0, 1, 2})

        admin = AdminClient(self.config)
        racks = {broker.id: broker.rack for broker in admin.describe_cluster().result().nodes}
        nodes = [self.k8s.nodes[self.pods()[f"events-{ordinal}"]["spec"]["nodeName"]] for ordinal in range(3)]
        assert racks == {ordinal: node.zone for ordinal, node in enumerate(nodes)}

    def secure(self):
        self.k8s.create_secret("certificate", certificate(self.k8s.work, [BOOTSTRAP_HOST, f"*.events-pods.{DOMAIN}"]))
        secured = {"tls": {"secretName": "certificate"}, "sasl": {"enabled": True}}
        self.check_rejected(secured, "allowDowntime", undo={"allowDowntime": True})
        self.wait_until_ready()
        self.cluster.change({"allowDowntime": False})
        self.load.abandon()
        self.acknowledged += self.load.acknowledged

        acls = [
            {"resource": f"topic:{TOPIC}", "allow": ["read", "write"]},
            {"resource": "group:audit", "allow": ["read"]},
        ]
        Resource(self.k8s, "User", "shop", {"cluster": {"name": "events"}, "acls": acls}).wait_for("Ready")
        secret = {key: value.decode() for key, value in self.k8s.secret("shop-credentials").items()}
        self.config = {key: secret[key] for key in ("bootstrap.servers", "security.protocol", "sasl.mechanism")}
        self.config |= {"sasl.username": secret["username"], "sasl.password": secret["password"]}
        self.config["ssl.ca.pem"] = secret["ca.crt"]
        assert self.config["security.protocol"] == "SASL_SSL"
        self.load = Load("secure", self.config)
        self.check_replicas({0, 1, 2})

    def grow(self):
        before = self.pod_uids()
        self.cluster.change({"replicas": 4, "storage": {"size": "30Gi"}})
        self.wait_until_ready()
        self.check_replicas({0, 1, 2, 3})
        assert before < self.pod_uids(), "growing restarted a pod"
        for ordinal in range(4):
            wait_until(
                "the volume has grown", lambda n=ordinal: self.claim(n)["status"]["capacity"]["storage"] == "30Gi"
            )
        self.check_rejected({"storage": {"size": "10Gi"}}, "10Gi", undo={"storage": {"size": "30Gi"}})

    def upgrade(self):
        self.wait_until_ready()
        old_level, old_pods = self.cluster.status()["featureLevel"], self.pod_uids()
        self.cluster.change({"version": NEW_VERSION, "config": {"unsafe.test.metadata.level.enable": True}})

        # The API server fails in the middle of the update.
        wait_until("a pod is replaced", lambda: self.pod_uids() - old_pods, TIMEOUT_S, 0.5)
        self.k8s.kill_api_server()
        self.load.wait_for_progress()
        self.k8s.start_api_server()

        def watch_update():
            assert len([pod for pod in self.pods().values() if is_serving(pod)]) >= 3, "two brokers are down at once"
            self.kill_operator_in_new_step()

        self.cluster.wait_for("Ready", meanwhile=watch_update)
        assert {pod["spec"]["containers"][0]["image"] for pod in self.pods().values()} == {f"tailwater:{NEW_VERSION}"}
        assert self.cluster.status()["featureLevel"] > old_level
        self.check_replicas({0, 1, 2, 3})
        self.check_rejected({"version": OLD_VERSION}, OLD_VERSION, undo={"version": NEW_VERSION})

    def lose_volume(self):
        """Destroys the node of a voter. Its Node resource stays, so nothing but the operator removes its pod."""
        self.wait_until_ready()
        self.k8s.add_nodes(1)
        lost_claim = self.claim(1)["metadata"]["uid"]
        self.k8s.destroy_node(self.pods()["events-1"]["spec"]["nodeName"])
        self.load.wait_for_progress()

        self.cluster.wait_for("Ready", False)
        self.wait_until_ready()
        assert self.claim(1)["metadata"]["uid"] != lost_claim
        self.check_replicas({0, 1, 2, 3})

        # Without the first voter, the metadata can change only if the new volume has taken over the lost one's vote.
        first_node = self.pods()["events-0"]["spec"]["nodeName"]
        self.k8s.kubectl("cordon", first_node)
        self.k8s.kubectl("delete", "pod", "events-0")
        self.k8s.kubectl("exec", "events-1", "--", "tailwater", "topics", "create", "needs-a-majority")
        self.k8s.kubectl("uncordon", first_node)
        self.check_replicas({0, 1, 2, 3})

    def shrink(self):
        self.wait_until_ready()
        self.check_rejected({"replicas": 2}, "2", undo={"replicas": 3, "rebalance": {"throttle": "1B"}})

        # The moves cannot finish under that throttle, so a new one must apply to them.
        status = [BINARY, "cluster", "status", "--format=jsonl", "-F", self.admin_properties()]
        wait_until("replicas are moving", lambda: json.loads(run(*status))["reassignments"], TIMEOUT_S, 1)
        self.cluster.change({"rebalance": {"throttle": "50MiB"}})
        self.wait_until_ready()
        self.check_replicas({0, 1, 2})
        wait_until("the pod is gone", lambda: "events-3" not in self.pods(), TIMEOUT_S, 1)
        claims = f"{CORE}/persistentvolumeclaims"
        wait_until("its claim is gone", lambda: len(self.k8s.get(claims)["items"]) == 3, TIMEOUT_S, 1)

    def admin_properties(self):
        """Writes the administrator's client properties, and returns their file."""
        password = self.k8s.secret("events")["admin-password"].decode()
        settings = {key: self.config[key] for key in ("bootstrap.servers", "security.protocol")}
        settings |= {"ssl.ca.location": self.k8s.work / "ca.crt", "sasl.username": "admin", "sasl.password": password}
        file = self.k8s.work / "admin.properties"
        file.write_text("".join(f"{key}={value}\n" for key, value in settings.items()))
        return file

    def check_records(self):
        self.load.finish()
        acknowledged = {record.value() for record in self.acknowledged + self.load.acknowledged}
        counts = read_all(self.config)
        assert not acknowledged - counts.keys(), "acknowledged records are missing"
        assert not [value for value, count in counts.items() if count > 1], "records are duplicated"
        print(f"read {len(acknowledged)} acknowledged records once, after {len(self.interrupted_steps)} kills")


def is_serving(pod):
    conditions = {each["type"]: each["status"] for each in pod["status"].get("conditions", [])}
    return conditions.get("Ready") == "True" and "deletionTimestamp" not in pod["metadata"]


def test_lifecycle(k8s):
    scenario = Scenario(k8s)
    scenario.install()
    scenario.secure()
    scenario.grow()
    scenario.upgrade()
    scenario.lose_volume()
    scenario.shrink()
    scenario.check_records()
