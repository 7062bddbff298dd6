"""Topics, users, apply files, deletion and voters under the operator, on one real Kubernetes node."""

import base64
import json
import re
import urllib.request

import confluent_kafka
import pytest
import yaml
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource, NewTopic

from system import ROOT
from system.deploy import operator
from system.deploy.chart import NAMESPACE
from system.deploy.control_plane import APPS, CORE
from system.deploy.kubernetes import SMALL_BROKERS
from system.deploy.operator import TIMEOUT_S, Operator, Resource
from system.deploy.release import DOMAIN
from system.harness.cli import BINARY
from system.harness.tools import run
from system.harness.waiting import wait_until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.kubelet,
    pytest.mark.timeout(3600),
]

CLUSTER = {"name": "events"}
HOST = f"events.{DOMAIN}"
ON_ONE_NODE = {**SMALL_BROKERS, "version": "0.1.0", "antiAffinity": "preferred"}


def wait(what, condition):
    return wait_until(what, condition, TIMEOUT_S, 0.5)


@pytest.fixture(autouse=True)
def operator_binary():
    operator.build()


@pytest.fixture
def installed(k8s):
    """Two operators that watch all namespaces."""
    installed = Operator(k8s)
    k8s.build_image(BINARY, "0.1.0")
    k8s.add_nodes(1)
    installed.install({"replicas": 2, "resyncSeconds": 5})
    return installed


def documented_specs():
    """Returns the specs of the first example in the docs, by their kind."""
    example = re.search(r"```yaml\n(.*?)```", (ROOT / "docs/operator.md").read_text(), re.DOTALL)[1]
    return {resource["kind"]: resource["spec"] for resource in yaml.safe_load_all(example)}


def rejection(resource):
    """Waits until a Topic, User or ApplyFile is rejected, and returns the message."""
    wait("the resource is rejected", lambda: (resource.condition("Ready", False) or {}).get("reason") == "Rejected")
    message = resource.condition("Ready", False)["message"]
    print(f"{resource.description}: {message}")
    return message


class Scenario:
    def __init__(self, k8s):
        self.k8s, specs = k8s, documented_specs()
        self.spec = {**specs["Cluster"], **ON_ONE_NODE, "replicas": 1, "services": {"enabled": ["registry"]}}
        # The API server stores this size in another unit.
        self.spec["storage"] = {"size": "1.8Gi"}
        self.spec["config"] = {**self.spec["config"], "services-allow-insecure": True}
        self.cluster = Resource(k8s, "Cluster", "events", self.spec)
        self.topic = Resource(k8s, "Topic", "orders", specs["Topic"])
        self.user = Resource(k8s, "User", "shop", specs["User"])
        for resource in (self.cluster, self.topic, self.user):
            resource.wait_for("Ready")
        self.admin = AdminClient(self.config("admin", k8s.secret("events")["admin-password"].decode()))

    def config(self, user, password):
        return {
            "bootstrap.servers": f"{HOST}:9092",
            "security.protocol": "SASL_PLAINTEXT",
            "sasl.mechanism": "SCRAM-SHA-512",
            "sasl.username": user,
            "sasl.password": password,
        }

    def exists(self, path):
        return self.k8s.request("GET", path)[0] == 200

    def delete(self, resource):
        self.k8s.delete(resource.path)
        wait(f"{resource.description} is gone", lambda: not self.exists(resource.path))

    def topics(self):
        return self.admin.list_topics(timeout=TIMEOUT_S).topics

    def configs(self, topic):
        (result,) = self.admin.describe_configs([ConfigResource("topic", topic)]).values()
        return {key: entry.value for key, entry in result.result().items() if entry.source == 1}

    def users(self):
        return self.admin.describe_user_scram_credentials().result().keys()

    def produce(self, config, topic):
        """Returns the error with which one record fails, or None."""
        results = []
        producer = confluent_kafka.Producer(config)
        producer.produce(topic, "value", partition=0, callback=lambda error, _: results.append(error))
        producer.flush(TIMEOUT_S)
        return results[0]

    def check_topics(self):
        assert len(self.topics()["orders"].partitions) == 6
        self.admin.create_topics([NewTopic("by-hand", 1, config={"retention.ms": -1})])["by-hand"].result()

        drift = [ConfigEntry("segment.ms", "7200000", incremental_operation=AlterConfigOpType.SET)]
        self.admin.incremental_alter_configs([ConfigResource("topic", "orders", incremental_configs=drift)])
        assert "segment.ms" in wait("the drift is reported", lambda: self.topic.status().get("lastDrift"))["changes"]
        assert self.configs("orders") == {"retention.ms": "86400000"}
        assert "DriftCorrected" in self.k8s.kubectl("describe", "twt", "orders")

        self.topic.change({"partitions": 3})
        assert "cannot be removed" in rejection(self.topic)
        self.topic.change({"partitions": 7, "config": {"retention.ms": 3600000}})
        assert "set allowDestructive" in rejection(self.topic)
        assert len(self.topics()["orders"].partitions) == 6
        self.topic.change({"allowDestructive": True})
        self.topic.wait_for("Ready")
        assert len(self.topics()["orders"].partitions) == 7
        assert self.k8s.request("PATCH", self.topic.path, {"spec": {"topicName": "other"}})[0] == 422

        # Adopting a topic must not shorten its retention, and a resource that was never applied deletes nothing.
        for name, reason in [("by-hand", "allowDestructive"), ("orders", "the older Topic")]:
            spec = {"cluster": CLUSTER, "topicName": name, "deletionPolicy": "Delete"}
            second = Resource(self.k8s, "Topic", "second", spec)
            assert reason in rejection(second)
            self.delete(second)
            assert name in self.topics()

        for policy, is_kept in [("Retain", True), ("Delete", False)]:
            topic = Resource(self.k8s, "Topic", "refunds", {"cluster": CLUSTER, "deletionPolicy": policy})
            topic.wait_for("Ready")
            self.delete(topic)
            assert ("refunds" in self.topics()) == is_kept
        assert self.configs("by-hand") == {"retention.ms": "-1"}

    def check_users(self):
        shop = self.config("shop", self.k8s.secret("shop-credentials")["password"].decode())
        assert self.produce(shop, "orders") is None

        self.k8s.create_secret("chosen", {"password": b'a "pass\\word"\n'})
        acls = [{"resource": "topic:by-*", "allow": ["write"]}]
        spec = {"cluster": CLUSTER, "passwordSecret": {"name": "chosen", "key": "password"}, "acls": acls}
        billing = Resource(self.k8s, "User", "billing", spec)
        billing.wait_for("Ready")
        assert self.produce(self.config("billing", 'a "pass\\word"'), "by-hand") is None
        properties = self.k8s.work / "client.properties"
        properties.write_bytes(self.k8s.secret("billing-credentials")["client.properties"])
        assert "by-hand" in run(BINARY, "topics", "list", "-F", properties)

        # Each resource prunes only its own user.
        billing.change({"acls": []})
        billing.wait_for("Ready")
        denied = self.produce(self.config("billing", 'a "pass\\word"'), "by-hand")
        assert denied.code() == confluent_kafka.KafkaError.TOPIC_AUTHORIZATION_FAILED
        self.delete(billing)
        assert "billing" not in self.users()
        assert self.produce(shop, "orders") is None
        assert "lastDrift" not in self.user.status()

        assert "needs the user admin" in rejection(Resource(self.k8s, "User", "admin", {"cluster": CLUSTER}))

    def check_namespaces(self):
        self.k8s.create("/api/v1/namespaces", {"metadata": {"name": "tenant"}})
        spec = {"cluster": {**CLUSTER, "namespace": NAMESPACE}}
        user = Resource(self.k8s, "User", "guest", spec, namespace="tenant")
        assert "allowedNamespaces" in user.wait_for("Ready", False)["message"]
        assert "guest" not in self.users()
        assert not self.exists("/api/v1/namespaces/tenant/secrets/guest-credentials")

        self.cluster.change({"allowedNamespaces": ["tenant"]})
        user.wait_for("Ready")
        assert "guest" in self.users()

    def check_apply_file(self):
        file = {"brokers": {"default": {"log.retention.ms": 999_999_999_999}}}
        Resource(self.k8s, "ApplyFile", "brokers", {"cluster": CLUSTER, "file": file}).wait_for("Ready")
        (result,) = self.admin.describe_configs([ConfigResource("broker", "0")]).values()
        assert result.result()["log.retention.ms"].value == "999999999999"

        schemas = {"orders-value": {"type": "avro", "schema": '"string"'}}
        applied = Resource(self.k8s, "ApplyFile", "schemas", {"cluster": CLUSTER, "file": {"schemas": schemas}})
        applied.wait_for("Ready")
        request = urllib.request.Request(f"http://{HOST}:8081/subjects")
        password = self.k8s.secret("events")["admin-password"]
        request.add_header("Authorization", f"Basic {base64.b64encode(b'admin:' + password).decode()}")
        assert json.load(urllib.request.urlopen(request)) == ["orders-value"]

        # The operator's own token is not for a resource to read.
        stolen = {"type": "avro", "file": "/var/run/secrets/kubernetes.io/serviceaccount/token"}
        applied.change({"file": {"schemas": {"stolen": stolen}}})
        assert "eyJ" not in rejection(applied)
        self.delete(applied)

    def check_cluster_objects(self):
        pod = f"{CORE}/pods/events-0"
        uid = self.k8s.get(pod)["metadata"]["uid"]
        for change, reason in [
            ({"resourcess": {}}, "resourcess"),
            ({"monitoring": {"serviceMonitor": {"enabled": True, "userSecretName": "chosen"}}}, "Prometheus Operator"),
            ({"tolerations": [{"operator": "Sometimes"}]}, "Sometimes"),
            ({"clusterDomain": "invalid:9092,other.svc.cluster.local", "allowDowntime": True}, "pattern"),
            ({"existingSecret": "missing", "allowDowntime": True}, "no such Secret"),
            ({"external": {"enabled": True}}, "external.addresses"),
        ]:
            self.cluster.change(change)
            message = self.cluster.wait_for("Valid", False)["message"]
            print(f"{change}: {message}")
            assert reason in message
            self.cluster.change(dict.fromkeys(change))

        self.k8s.delete(f"{CORE}/configmaps/events")
        wait("the ConfigMap is back", lambda: self.exists(f"{CORE}/configmaps/events"))
        self.cluster.wait_for("Ready")
        assert self.k8s.get(pod)["metadata"]["uid"] == uid

        # Only the broker knows that this setting is wrong.
        self.cluster.change({"config": {"no-such-setting": 1}})
        wait(
            "the crash is reported",
            lambda: "CrashLoop" in (self.cluster.condition("Ready", False) or {}).get("message", ""),
        )
        self.cluster.change({"config": {"no-such-setting": None}})
        self.cluster.wait_for("Ready")

        self.k8s.create(f"{CORE}/configmaps", {"metadata": {"name": "taken"}, "data": {"key": "value"}})
        taken = Resource(self.k8s, "Cluster", "taken", ON_ONE_NODE)
        assert "belongs to something else" in taken.wait_for("Valid", False)["message"]
        assert not self.exists(f"{APPS}/statefulsets/taken")

    def check_deletion(self):
        claim = f"{CORE}/persistentvolumeclaims/data-events-0"
        self.delete(self.cluster)
        wait("the pod is gone", lambda: not self.exists(f"{CORE}/pods/events-0"))

        self.cluster = Resource(self.k8s, "Cluster", "events", {**self.spec, "deletionPolicy": "Delete"})
        self.cluster.wait_for("Ready")
        wait("the topic is back", lambda: "by-hand" in self.topics())

        self.delete(self.cluster)
        wait("the data is gone", lambda: not self.exists(claim) and not self.exists(f"{CORE}/secrets/events"))
        # A user's finalizer must not wait for a cluster that is gone.
        self.delete(self.user)


def test_resources(k8s, installed):
    scenario = Scenario(k8s)
    scenario.check_topics()
    scenario.check_users()
    scenario.check_namespaces()
    installed.kill()
    scenario.check_apply_file()
    scenario.check_cluster_objects()
    print(k8s.kubectl("get", "tailwater"))
    scenario.check_deletion()


def test_voters(k8s, installed):
    resources = {"requests": {"cpu": "50m", "memory": "768Mi"}, "limits": {"cpu": 1, "memory": "768Mi"}}
    cluster = Resource(k8s, "Cluster", "events", {**ON_ONE_NODE, "resources": resources})
    Resource(k8s, "Topic", "orders", {"cluster": CLUSTER, "partitions": 5}).wait_for("Ready")

    for count in (5, 3):
        cluster.change({"replicas": count, "voters": count})
        cluster.wait_for("Ready")
        status = json.loads(run(BINARY, "cluster", "status", "-b", f"{HOST}:9092", "--format", "jsonl"))
        assert [broker["broker"] for broker in status["brokers"]] == list(range(count))
        assert all(broker["role"] != "observer" and broker["replicas"] for broker in status["brokers"])
        assert cluster.status()["voters"] == cluster.status()["replicas"] == count
    claims = f"{CORE}/persistentvolumeclaims"
    wait("the empty volumes are gone", lambda: len(k8s.get(claims)["items"]) == 3)
