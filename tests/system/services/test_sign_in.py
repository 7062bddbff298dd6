"""Password guesses from the real user's address, on a cluster. Each broker delays each mechanism's rejection."""

import base64
import collections
import os
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from system.harness.cluster import StableCluster
from system.harness.ports import free_port
from system.harness.services import ServicesProcess
from system.harness.web import request

GUESSERS = 300


@pytest.mark.slow
def test_sustained_guesses_lock_nobody_out(deploy):
    with deploy("guesses", StableCluster) as cluster:
        for node in cluster.enable_acls().add_voters("--cluster-secret-file", cluster.secret_file()):
            cluster.sasl_bootstrap = f"127.0.0.1:{free_port()}"
            node.listeners = f"PLAINTEXT://{node.address},SASL_PLAINTEXT://{cluster.sasl_bootstrap}"
            node.start()
        cluster.wait_until_replicated()
        service = ServicesProcess(cluster, ["http"], "-X", "sasl.mechanism=SCRAM-SHA-256,SCRAM-SHA-512").start()
        guesses, is_done = [], threading.Event()

        def status(user):
            return request("GET", service.urls["http"] + "/v1/topics", user=user).status

        def guess():
            while not is_done.is_set():
                # A password that looks like a delegation token's is also tried as one.
                guesses.append(status(f"alice:{base64.b64encode(os.urandom(64)).decode()}"))

        alice = cluster.user("alice")
        assert status(alice) == 200
        with ThreadPoolExecutor(GUESSERS) as threads:
            guessers = [threads.submit(guess) for _ in range(GUESSERS)]
            try:
                cluster.wait("each guesser has had a turn", lambda: len(guesses) >= GUESSERS)
                assert status(cluster.user("bob")) == status(alice) == 200
                assert status(cluster.user("alice")) == 200, "a new password is not cached"
            finally:
                is_done.set()
        for guesser in guessers:
            guesser.result()
        assert collections.Counter(guesses) == {401: len(guesses)}
