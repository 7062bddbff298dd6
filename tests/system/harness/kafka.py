"""Apache Kafka, for tests of what must work with any broker."""
import brokers

from system.harness.deployment import Deployment
from system.harness.process import TIMEOUT_S, Process


class Kafka(Deployment):
    """One node that is both broker and controller."""

    is_tailwater = False

    def __init__(self, work):
        super().__init__(work)
        self.configure({"offsets.topic.num.partitions": 1, "transaction.state.log.num.partitions": 1})
        self.node = Process(work / "kafka.log")
        self.processes.append(self.node)

    def start(self):
        configs, listener = self.setting_lines(), ""
        if self.sasl_bootstrap:
            configs, listener = configs + brokers.KAFKA_SASL_CONFIGS, f",SASL_PLAINTEXT://{self.sasl_bootstrap}"
        self.words, self.bootstrap = brokers.format_kafka(self.work, configs, listener)
        self.restart()
        return self

    def restart(self):
        """Kills the broker if it is running, and starts it."""
        self.node.kill()
        self.node.spawn(*self.words)
        brokers.wait_port(self.node.process, self.bootstrap, TIMEOUT_S)


class KafkaCluster(Deployment):
    """Three nodes that are both brokers and controllers, with three replicas of every partition."""

    is_tailwater = False

    def start(self):
        clients, controllers = ({node_id: f"127.0.0.1:{brokers.free_port()}" for node_id in (1, 2, 3)} for _ in range(2))
        self.bootstrap, self.nodes = ",".join(clients.values()), {}
        self.configure({f"{prefix}.replication.factor": 3 for prefix in ("default", "offsets.topic", "transaction.state.log")})
        self.configure({"controller.quorum.voters": ",".join(f"{node_id}@{address}" for node_id, address in controllers.items())})
        for node_id, address in clients.items():
            work = self.work / str(node_id)
            work.mkdir()
            own = [f"node.id={node_id}", f"listeners=PLAINTEXT://{address},CONTROLLER://{controllers[node_id]}"]
            self.nodes[node_id] = node = Process(self.work / f"kafka{node_id}.log")
            self.processes.append(node)
            node.spawn(*brokers.format_kafka(work, own + self.setting_lines())[0])
        self.wait("all brokers have joined", lambda: len(self.admin.list_topics(timeout=TIMEOUT_S).brokers) == 3)
        return self
