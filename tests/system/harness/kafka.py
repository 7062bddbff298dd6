"""Apache Kafka from the Maven jars, for tests of what must work with any broker."""

import os
import subprocess

from system.harness.cluster import Brokers
from system.harness.deployment import Deployment
from system.harness.installation import JARS
from system.harness.node import Broker
from system.harness.ports import free_address, wait_for_port
from system.harness.process import TIMEOUT_S

CLUSTER_ID = "5L6g3nShT-eMCtK--X86sw"
# The JVM options of Kafka's own start scripts (kafka-server-start.sh, kafka-run-class.sh).
JVM = (
    "-Xmx1G -Xms1G -server -XX:+UseG1GC -XX:MaxGCPauseMillis=20 -XX:InitiatingHeapOccupancyPercent=35 "
    "-XX:+ExplicitGCInvokesConcurrent -XX:MaxInlineLevel=15 -Djava.awt.headless=true"
).split()
# CI does not measure performance, and in its short runs the optimizing JIT compiler costs more time than it saves.
JVM += ["-XX:TieredStopAtLevel=1"] if os.environ.get("CI") else []

SCRAM_MODULE = "org.apache.kafka.common.security.scram.ScramLoginModule required;"
# What Kafka needs for a listener named SASL_PLAINTEXT.
SASL_SETTINGS = {
    "listener.name.sasl_plaintext.scram-sha-256.sasl.jaas.config": SCRAM_MODULE,
    "listener.name.sasl_plaintext.scram-sha-512.sasl.jaas.config": SCRAM_MODULE,
    "listener.security.protocol.map": "PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT,SASL_PLAINTEXT:SASL_PLAINTEXT",
}
# The settings of every node, unless its deployment changes them.
BASE_SETTINGS = {
    "process.roles": "broker,controller",
    "controller.listener.names": "CONTROLLER",
    "offsets.topic.replication.factor": 1,
    "group.initial.rebalance.delay.ms": 0,
    "transaction.state.log.replication.factor": 1,
    "transaction.state.log.min.isr": 1,
    "share.coordinator.state.topic.replication.factor": 1,
    "share.coordinator.state.topic.min.isr": 1,
}


class KafkaNode(Broker):
    """A Kafka process with a newly formatted directory, `data`. It has `settings` and those of its deployment."""

    def __init__(self, deployment, node_id, settings):
        super().__init__(deployment.work / f"kafka{node_id}.log", deployment.environment)
        self.cluster, self.id = deployment, node_id
        self.data = deployment.data_dirs.get(node_id, deployment.work / f"kafka{node_id}")
        self.config = deployment.work / f"kafka{node_id}.properties"
        self.java = ["java", *JVM, "-cp", JARS]

        own = {**BASE_SETTINGS, "node.id": node_id, "log.dirs": self.data, **settings}
        lines = [f"{key}={value}" for key, value in own.items()]
        self.config.write_text("\n".join(lines + deployment.setting_lines()))

        words = [*self.java, "kafka.tools.StorageTool", "format", "-t", CLUSTER_ID, "-c", self.config]
        with self.log.open("a") as log:
            subprocess.run(words, env={**os.environ, **self.environment}, stdout=log, stderr=log, check=True)
        deployment.processes.append(self)

    def start(self):
        self.spawn(*self.java, "kafka.Kafka", self.config)


class DefaultKafka(Deployment):
    """One node that is both broker and controller, with Kafka's default partition counts."""

    is_tailwater = False

    def start(self):
        self.bootstrap = free_address()
        controller = free_address()
        settings = {
            "controller.quorum.voters": f"1@{controller}",
            "listeners": f"{self.listener_list()},CONTROLLER://{controller}",
        }
        if self.sasl_bootstrap:
            settings |= SASL_SETTINGS
        self.node = KafkaNode(self, 1, settings)
        self.restart()
        return self

    def restart(self):
        """Kills the broker if it is running, and starts it."""
        self.node.restart()
        for address in (self.bootstrap, *self.listeners.values()):
            wait_for_port(self.node.process, address, TIMEOUT_S)


class Kafka(DefaultKafka):
    """The same node, with one partition in the offsets topic and in the transaction log."""

    def __init__(self, work):
        super().__init__(work)
        self.configure({"offsets.topic.num.partitions": 1, "transaction.state.log.num.partitions": 1})


class KafkaCluster(Brokers):
    """Three nodes that are both brokers and controllers, with three replicas of every partition."""

    is_tailwater = False

    def start(self):
        clients, controllers = ({node_id: free_address() for node_id in (1, 2, 3)} for _ in range(2))
        self.configure(
            {f"{prefix}.replication.factor": 3 for prefix in ("default", "offsets.topic", "transaction.state.log")}
        )
        self.configure(
            {"controller.quorum.voters": ",".join(f"{node_id}@{address}" for node_id, address in controllers.items())}
        )
        for node_id, address in clients.items():
            listeners = f"PLAINTEXT://{address},CONTROLLER://{controllers[node_id]}"
            self.nodes[node_id] = KafkaNode(self, node_id, {"listeners": listeners})
            self.nodes[node_id].address = address
            self.nodes[node_id].start()
        self.wait("all brokers have joined", lambda: len(self.admin.list_topics(timeout=TIMEOUT_S).brokers) == 3)
        return self
