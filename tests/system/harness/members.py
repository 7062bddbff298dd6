"""Command lines for each client's group member. The arguments are: BOOTSTRAP TOPIC GROUP PROTOCOL NAME SESSION_MS
[INSTANCE]. The members in Java, confluent-kafka and franz-go take their rack from $CLIENT_RACK.
"""

import re
import sys

from system import TESTS
from system.harness.installation import CLASSPATH, JAVA, SCRATCH

PROGRAMS = TESTS / "clients"


class Client:
    translate = None
    drops_one = False

    def __init__(self, name, bootstrap, command):
        self.name, self.bootstrap, self._command = name, bootstrap, command

    def command(self, lane, protocol, name, session_ms, instance):
        words = [self.bootstrap, lane.topic, lane.group, protocol, name, str(session_ms)]
        return [*self._command, *words, *([instance] if instance else [])]


class Kcat(Client):
    """Translates kcat's output into the member output format.

    kcat auto-commits without reporting it. On SIGTERM it drops the record that it has just polled, but still commits
    the offset after that record.
    """

    drops_one = True

    def command(self, lane, protocol, name, session_ms, instance):
        options = {
            "auto.offset.reset": "earliest",
            "session.timeout.ms": session_ms,
            "heartbeat.interval.ms": 500,
            "auto.commit.interval.ms": 200,
            "reconnect.backoff.max.ms": 500,
            "fetch.wait.max.ms": 100,
            "partition.assignment.strategy": "range",
            # Prevent librdkafka's threads from logging in the middle of an output line.
            "log_level": 0,
        }
        words = [word for key, value in options.items() for word in ("-X", f"{key}={value}")]
        return ["kcat", "-b", self.bootstrap, "-E", "-u", "-f", "R %p %o %s\n", *words, "-G", lane.group, lane.topic]

    @staticmethod
    def translate(name, line):
        moved = re.search(r"rebalanced.*: (assigned|revoked): (.*)", line)
        if moved:
            partitions = re.findall(r"\[(\d+)\]", moved[2])
            return " ".join([name, "+" if moved[1] == "assigned" else "-", *partitions])
        return f"{name} {line}" if line.startswith("R ") else f"{name} E {line}"


def clients(bootstrap):
    return {
        each.name: each
        for each in (
            Client("java", bootstrap, [*JAVA, "-cp", CLASSPATH, "Member"]),
            Client("confluent", bootstrap, [sys.executable, PROGRAMS / "python" / "member_confluent.py"]),
            Client("aiokafka", bootstrap, [sys.executable, PROGRAMS / "python" / "member_aio.py"]),
            Client("franz-go", bootstrap, [SCRATCH / "go" / "matrix", "member"]),
            Client(
                "kafkajs",
                bootstrap,
                ["env", f"NODE_PATH={SCRATCH}/node/node_modules", "node", PROGRAMS / "node" / "member.js"],
            ),
            Kcat("kcat", bootstrap, []),
        )
    }
