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
