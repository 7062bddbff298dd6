"""The broker that the clients of the matrix test, and how they connect to it."""

import itertools
import os
import subprocess
import time
from dataclasses import dataclass
from pathlib import Path

from system.clients import vectors
from system.harness.installation import SCRATCH
from system.harness.waiting import wait_until

CODECS = ("none", "gzip", "snappy", "lz4", "zstd")
ACKS = ("0", "1", "all")


@dataclass
class Credentials:
    """A SASL login over TLS. OAUTHBEARER uses the token, and the other mechanisms the password."""

    mechanism: str
    user: str
    password: str
    token_file: Path
    ca: Path
    java_config: Path

    @property
    def is_oauth(self):
        return self.mechanism == "OAUTHBEARER"


@dataclass
class Target:
    bootstrap: str
    work: Path
    # The start of the name of every topic and group.
    prefix: str = "run"
    node_count: int = 1
    codecs: tuple = CODECS
    acks: tuple = ACKS
    credentials: Credentials | None = None

    def cells(self):
        """Returns every pair of a codec and an acks level."""
        return itertools.product(self.codecs, self.acks)

    def librdkafka_security(self):
        """Returns librdkafka's TLS and SASL settings."""
        login = self.credentials
        if not login:
            return {}
        config = {"security.protocol": "SASL_SSL", "ssl.ca.location": str(login.ca), "sasl.mechanisms": login.mechanism}
        if login.is_oauth:
            return {**config, "oauth_cb": lambda _: (login.token_file.read_text(), time.time() + 3600)}
        return {**config, "sasl.username": login.user, "sasl.password": login.password}

    def await_leader(self, topic, list_offsets):
        """In a cluster, retries `list_offsets` for a new topic until it succeeds.

        The leader may learn of the topic after the client does. It rejects the first batches in that case, so that acks=0
        loses them and a producer without idempotence reorders them.
        """
        errors = []

        def succeeds():
            try:
                list_offsets()
                return True
            except Exception as error:  # Each client has its own exceptions.
                errors.append(error)
                return False

        if self.node_count > 1:
            try:
                wait_until(f"the leader serves {topic}", succeeds)
            except TimeoutError as timeout:
                raise TimeoutError(f"{timeout}: {errors[-1]}") from None

    def environment(self):
        """Returns the variables from which the programs in other languages read the same settings."""
        vectors.write(self.work / "vectors.jsonl")
        variables = {
            "RUN": self.prefix,
            "VECTORS": str(self.work / "vectors.jsonl"),
            "NODE_PATH": str(SCRATCH / "node/node_modules"),
        }
        if self.node_count > 1:
            variables["NODE_COUNT"] = str(self.node_count)
        # kafkajs tests its consumer group only if these variables are unset, because it needs the full matrix.
        if (self.codecs, self.acks) != (CODECS, ACKS):
            variables |= {"CODECS": " ".join(self.codecs), "ACKS": " ".join(self.acks)}
        if login := self.credentials:
            variables |= {
                "SASL_MECHANISM": login.mechanism,
                "SASL_USER": login.user,
                "SASL_PASSWORD": login.password,
                "SASL_TOKEN": login.token_file.read_text(),
                "SSL_CA": str(login.ca),
                "CLIENT_CONFIG": str(login.java_config),
            }
        return variables

    def run_program(self, subtests, *words):
        """Runs a program of tests/clients. Each of its lines `PASS NAME` and `FAIL NAME: REASON` becomes a subtest."""
        done = subprocess.run(
            words, env={**os.environ, **self.environment()}, capture_output=True, text=True, timeout=420, check=False
        )
        results = [line for line in done.stdout.splitlines() if line.startswith(("PASS ", "FAIL ", "SKIP "))]
        for line in results:
            outcome, _, name = line.partition(" ")
            with subtests.test(name):
                assert outcome == "PASS", line
        assert done.returncode == 0 and results, done.stderr[-2000:]
