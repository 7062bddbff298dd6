#!/usr/bin/env python3
"""Starts a Tailwater cluster of three nodes on loopback, for suites that test responses and not failures.

  local_cluster.py DIR    prints the address of node 1 once the cluster has formed, and kills the nodes on SIGTERM
"""
import json
import signal
import subprocess
import sys
from pathlib import Path

import brokers
from cli import BINARY
from waiting import wait_until

NODES = (1, 2, 3)
# No node fails in these suites, so a busy machine should cause no elections or ISR changes.
PATIENT = ["broker.session.timeout.ms=30000", "controller.quorum.election.timeout.ms=3000", "replica.stall.time.max.ms=30000"]


class LocalCluster:
    def __init__(self, work, settings=(), flags=()):
        self.work, self.processes = Path(work), {}
        self.ports = {node: brokers.free_port() for node in NODES}
        voters = ",".join(f"{node}@127.0.0.1:{brokers.free_port()}" for node in NODES)
        settings = [word for line in (*PATIENT, *settings) for word in ("--set", line)]
        self.flags = ["--voters", voters, "--wal-size", "64MiB", "--memory", "1GiB", *settings, *flags]
        self.address = f"127.0.0.1:{self.ports[1]}"

    def start(self, node):
        with (self.work / "broker.log").open("a") as log:
            flags = ["--node-id", str(node), *self.flags]
            self.processes[node], _ = brokers.start_ours(self.work / str(node), flags, self.ports[node], log)

    def wait_until_formed(self):
        def sees_all_nodes(port):
            for node, process in self.processes.items():
                assert process.poll() is None, f"node {node} exited: {(self.work / 'broker.log').read_text()[-2000:]}"
            words = [BINARY, "info", "-b", f"127.0.0.1:{port}", "--format", "json"]
            done = subprocess.run(words, capture_output=True, check=False)
            return done.returncode == 0 and len(json.loads(done.stdout)) == len(NODES)

        wait_until("the cluster has formed", lambda: all(map(sees_all_nodes, self.ports.values())), 180)

    def form(self):
        for node in NODES:
            self.start(node)
        self.wait_until_formed()

    def kill(self):
        for process in self.processes.values():
            process.kill()

    def wait(self):
        for process in self.processes.values():
            process.wait()


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    cluster = LocalCluster(sys.argv[1])
    try:
        cluster.form()
        print(cluster.address, flush=True)
        signal.pause()
    finally:
        cluster.kill()
        cluster.wait()
