#!/usr/bin/env python3
"""Starts a broker for a test: Tailwater, or a single-node Apache Kafka from the Maven jars.

  brokers.py DIR [KEY=VALUE...]   starts Kafka, prints its address and process ID once it accepts
                                  connections, and kills it when standard input is closed
"""
import contextlib
import os
import random
import socket
import subprocess
import sys
from pathlib import Path

from waiting import wait_until

CLIENTS = Path(__file__).resolve().parents[1]
CLUSTER_ID = "5L6g3nShT-eMCtK--X86sw"
# The JVM options of Kafka's own start scripts (kafka-server-start.sh, kafka-run-class.sh).
JVM = (
    "-Xmx1G -Xms1G -server -XX:+UseG1GC -XX:MaxGCPauseMillis=20 -XX:InitiatingHeapOccupancyPercent=35 "
    "-XX:+ExplicitGCInvokesConcurrent -XX:MaxInlineLevel=15 -Djava.awt.headless=true"
).split()
# CI does not measure performance, and in its short runs the optimizing JIT compiler costs more time than it saves.
JVM += ["-XX:TieredStopAtLevel=1"] if os.environ.get("CI") else []


# Stay below the ephemeral port range, where an outgoing connection could take a port before the broker binds it.
PORTS = iter(random.sample(range(10_000, 32_768), 20_000))


def partition_ports(index, count):
    """Restricts `free_port` to one of `count` disjoint sets, so that concurrent processes never get the same port."""
    global PORTS
    PORTS = (port for port in PORTS if port % count == index)


def free_port(count=1):
    """Returns the first of `count` consecutive free ports."""
    for port in PORTS:
        with contextlib.suppress(OSError):
            for offset in range(count):
                with socket.socket() as s:
                    s.bind(("127.0.0.1", port + offset))
            return port
    raise SystemExit("no port is free")


def binary(*cargo_flags):
    """Returns $BROKER_BIN. If it is unset, builds the binary with tests/broker-bin and sets it."""
    if not os.environ.get("BROKER_BIN"):
        os.environ["BROKER_BIN"] = subprocess.check_output([CLIENTS.parent / "broker-bin", *cargo_flags], text=True).strip()
    return Path(os.environ["BROKER_BIN"]).resolve()


def jars():
    found = subprocess.run([CLIENTS / "jars"], check=True, stdout=subprocess.PIPE, text=True)
    return f"{found.stdout.strip()}/*"


def format_kafka(work, configs=(), more=""):
    """Prepares Kafka with the extra KEY=VALUE lines in `configs`. Returns its command line and its address."""
    port, controller = free_port(), free_port()
    config = Path(work) / "server.properties"
    config.write_text(
        "\n".join(
            [
                "process.roles=broker,controller",
                "node.id=1",
                f"controller.quorum.voters=1@127.0.0.1:{controller}",
                f"listeners=PLAINTEXT://127.0.0.1:{port},CONTROLLER://127.0.0.1:{controller}{more}",
                "controller.listener.names=CONTROLLER",
                f"log.dirs={work}/kafka",
                "offsets.topic.replication.factor=1",
                "group.initial.rebalance.delay.ms=0",
                "transaction.state.log.replication.factor=1",
                "transaction.state.log.min.isr=1",
                "share.coordinator.state.topic.replication.factor=1",
                "share.coordinator.state.topic.min.isr=1",
                *configs,
            ]
        )
    )
    java = ["java", *JVM, "-cp", jars()]
    quiet = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
    subprocess.run([*java, "kafka.tools.StorageTool", "format", "-t", CLUSTER_ID, "-c", str(config)], check=True, **quiet)
    return [*java, "kafka.Kafka", str(config)], f"127.0.0.1:{port}"


def start_kafka(work, configs=(), more=""):
    """Calls `format_kafka` and starts Kafka. Returns the process and its address."""
    words, address = format_kafka(work, configs, more)
    return subprocess.Popen(words, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL), address


AUTHORIZER = "org.apache.kafka.metadata.authorizer.StandardAuthorizer"
# Clients of the plaintext listener are super users; the SASL listener requires a password.
ACL_CONFIGS = [f"authorizer.class.name={AUTHORIZER}", "super.users=User:ANONYMOUS", "sasl.enabled.mechanisms=SCRAM-SHA-256,SCRAM-SHA-512"]
ACL_CONFIGS.append(f"delegation.token.secret.key={os.urandom(16).hex()}")
SCRAM_MODULE = "org.apache.kafka.common.security.scram.ScramLoginModule required;"
KAFKA_SASL_CONFIGS = [f"listener.name.sasl_plaintext.scram-sha-{bits}.sasl.jaas.config={SCRAM_MODULE}" for bits in (256, 512)]
KAFKA_SASL_CONFIGS.append("listener.security.protocol.map=PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT,SASL_PLAINTEXT:SASL_PLAINTEXT")


def start_with_acls(start, work):
    """Starts a broker that enforces ACLs. Returns the process, the plaintext address and the SASL address."""
    port = free_port()
    sasl_address = f"127.0.0.1:{port}"
    if start is start_ours:
        plain = free_port()
        own = [f"listeners=PLAINTEXT://127.0.0.1:{plain},SASL_PLAINTEXT://{sasl_address}"]
        flags = [word for line in ACL_CONFIGS + own for word in ("--set", line)]
        return *start(work, flags, port=plain), sasl_address
    return *start(work, [*ACL_CONFIGS, *KAFKA_SASL_CONFIGS], more=f",SASL_PLAINTEXT://{sasl_address}"), sasl_address


def start_ours(work, flags=(), port=None, log=subprocess.DEVNULL):
    """Starts Tailwater with the data directory `work`/ours. Returns the process and its address."""
    address = f"127.0.0.1:{port or free_port()}"
    shards = [] if "--shards" in flags else ["--shards", "2"]
    listen = [] if any("listeners=" in flag for flag in flags) else ["--listen", address]
    words = [*listen, "--data-dir", f"{work}/ours", "--disk-reserve", "64MiB", *shards, *flags]
    return subprocess.Popen([str(binary()), "serve", *words], stdout=subprocess.DEVNULL, stderr=log), address


def wait_port(process, address, seconds=60):
    """Waits until the broker accepts connections."""
    host, port = address.split(":")

    def accepts_connections():
        try:
            socket.create_connection((host, int(port)), 1).close()
            return True
        except OSError:
            if process.poll() is not None:
                raise SystemExit(f"the broker at {address} did not start") from None
            return False

    wait_until(f"the broker at {address} accepts connections", accepts_connections, seconds)


if __name__ == "__main__":
    kafka, where = start_kafka(sys.argv[1], sys.argv[2:])
    try:
        wait_port(kafka, where)
        print(where, kafka.pid, flush=True)
        sys.stdin.read()
    finally:
        kafka.kill()
        kafka.wait()
