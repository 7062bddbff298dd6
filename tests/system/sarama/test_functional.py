"""Sarama's own functional tests, unmodified, against five nodes behind Toxiproxy.

The nodes are set up like the brokers in Sarama's docker-compose.yml. Each of Sarama's tests is a subtest here, and
SARAMA_RUN selects some of them with a regular expression.
"""

import contextlib
import os
import re
import shlex
import socket
from pathlib import Path

import pytest

from system.harness import installation, web
from system.harness.cluster import Cluster
from system.harness.installation import JARS, JAVA, SARAMA
from system.harness.ports import wait_for_port
from system.harness.process import CHILD, Process

pytestmark = [pytest.mark.slow, pytest.mark.timeout(3600)]

NODE_IDS = range(1, 6)
# Sarama's tests reach node N at this port plus N.
PROXY_PORT_BASE = 29090
TOXIPROXY_HOST, TOXIPROXY_PORT = "127.0.0.1", 8474
# Sarama has disabled this test. No other test may be skipped.
SKIPPED = "TestReadOnlyAndAllCommittedMessages"
# The scripts of Kafka's distribution that Sarama's tests run, and their main classes.
KAFKA_SCRIPTS = {
    "kafka-console-consumer.sh": "org.apache.kafka.tools.consumer.ConsoleConsumer",
    "kafka-console-producer.sh": "org.apache.kafka.tools.ConsoleProducer",
    "kafka-verifiable-consumer.sh": "org.apache.kafka.tools.VerifiableConsumer",
}


class SaramaCluster(Cluster):
    """Five voters in five racks, which clients reach through Toxiproxy."""

    shapes = ((None, 1), (None, 2))

    def start(self):
        self.configure(
            {
                "default.replication.factor": 2,
                "offsets.topic.replication.factor": 2,
                "transaction.state.log.replication.factor": 2,
                "transaction.state.log.min.isr": 1,
                "min.insync.replicas": 1,
                "replica.selector.class": "org.apache.kafka.common.replica.RackAwareReplicaSelector",
                "auto.create.topics.enable": "false",
                "group.initial.rebalance.delay.ms": 0,
                # Sarama's tests do not expect a leader to change because the machine is busy.
                "broker.session.timeout.ms": 9000,
                "controller.quorum.election.timeout.ms": 3000,
                "replica.stall.time.max.ms": 30_000,
            }
        )

        toxiproxy = Process(self.work / "toxiproxy.log", {"LOG_LEVEL": "error"})
        self.processes.append(toxiproxy)
        toxiproxy_address = f"{TOXIPROXY_HOST}:{TOXIPROXY_PORT}"
        toxiproxy.spawn(SARAMA / "toxiproxy/server", "-host", TOXIPROXY_HOST, "-port", TOXIPROXY_PORT)
        wait_for_port(toxiproxy.process, toxiproxy_address)

        for node_id in NODE_IDS:
            proxy_address = f"127.0.0.1:{PROXY_PORT_BASE + node_id}"
            node = self.add(node_id, "--rack", node_id, "--advertise", f"localhost:{PROXY_PORT_BASE + node_id}")
            proxy = {"name": f"kafka{node_id}", "listen": proxy_address, "upstream": node.address}
            web.request("POST", f"http://{toxiproxy_address}/proxies", proxy).ok(201)

        for node in self.nodes.values():
            node.flags += ["--voters", ",".join(each.voter for each in self.nodes.values())]
            node.start()
        self.wait_until_replicated()
        return self

    def compose(self, words):
        """Runs `docker compose start|stop|logs ... kafka-N` on node N, and returns the output."""
        action = words[1]
        node = self.nodes[int(words[-1].removeprefix("kafka-"))]
        if action == "logs":
            return node.log.read_text()

        assert action in ("start", "stop"), f"Sarama has called an unknown command: docker {words}"
        if action == "start" and not node.process:
            node.start()
        if action == "stop" and node.process:
            node.stop()
        return ""


def write_kafka_scripts(directory):
    # Standard error goes to a file, because a test fails if it is still reading that pipe when a tool exits.
    for name, main_class in KAFKA_SCRIPTS.items():
        command = shlex.join([*CHILD, *JAVA, "-cp", JARS, main_class])
        (directory / name).write_text(f'#!/bin/sh\nexec {command} "$@" 2>>kafka-tools.log\n')
        (directory / name).chmod(0o755)


def run_sarama(cluster):
    """Runs Sarama's tests and serves their calls of `docker`. Returns their exit status and output."""
    write_kafka_scripts(cluster.work)
    sarama = Process(cluster.work / "sarama.log")
    cluster.cleanup.callback(sarama.kill)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        sarama.environment = {
            "KAFKA_VERSION": "4.4.0",
            "COMPOSE_PORT": str(listener.getsockname()[1]),
            "PATH": f"{Path(__file__).parent}:{os.environ['PATH']}",
        }
        # The binary also has Sarama's unit tests, which need no broker.
        pattern = os.environ.get("SARAMA_RUN") or f"^({'|'.join(functional_tests())})$"
        sarama.spawn(SARAMA / "tests", "-test.v", "-test.timeout=40m", "-test.run", pattern, cwd=cluster.work)

        listener.settimeout(1)
        while sarama.process.poll() is None:
            for process in cluster.processes:
                process.check_alive()
            with contextlib.suppress(TimeoutError), listener.accept()[0] as call, call.makefile() as request:
                output = cluster.compose(request.readline().split())
                call.sendall(f"{output}ok\n".encode())
    return sarama.wait_for_exit(), sarama.log.read_text(errors="replace")


def functional_tests():
    """Returns the names of the tests in the files that have the build tag `functional`."""
    sources = [file.read_text() for file in installation.sarama_module().glob("*_test.go")]
    tagged = "".join(source for source in sources if source.startswith("//go:build functional\n"))
    return re.findall(r"^func (Test\w+)\(t \*testing\.T\)", tagged, re.MULTILINE)


def test_sarama_functional_tests(deploy, report):
    installation.once(SARAMA.name, [], installation.sarama)
    with deploy("sarama", SaramaCluster) as cluster:
        status, output = run_sarama(cluster.start())

        results = re.findall(r"^--- (PASS|FAIL|SKIP): (\w+)", output, re.MULTILINE)
        for result, name in results:
            report(name, result == ("SKIP" if name == SKIPPED else "PASS"), f"{result}; see {cluster.work}/sarama.log")
        assert results and status == 0, f"Sarama's tests exited with status {status}"
