"""A diskless topic on SeaweedFS, behind a proxy that delays a few requests. Run with -s to see the latency."""

import contextlib
import itertools
import statistics
import time

import pytest

from system.harness.process import TIMEOUT_S
from system.harness.proxy import Proxy
from system.tiered.records import new_producer

REQUEST_DELAY_S, SLOW_PUT_DELAY_S, PUTS_PER_SLOW_PUT = 0.05, 2.5, 100
SLOW_PUTS = 3


@pytest.mark.slow
def test_slow_puts_are_hedged(deployment, store, cleanup):
    put_numbers, slow_puts = itertools.count(1), []

    def delay(data):
        if data.startswith((b"GET ", b"PUT ")):
            time.sleep(REQUEST_DELAY_S)
        if data.startswith(b"PUT ") and b"/data/" in data[:300] and next(put_numbers) % PUTS_PER_SLOW_PUT == 0:
            time.sleep(SLOW_PUT_DELAY_S)
            slow_puts.append(data)

    proxy = cleanup.enter_context(contextlib.closing(Proxy(store.port, delay)))
    deployment.environment["AWS_ENDPOINT_URL"] = proxy.url
    deployment.remote_flags = ["--remote-storage", deployment.url]
    node = deployment.start_standalone()
    deployment.create_diskless("events", 1)

    latencies_s = []
    on_delivery = lambda error, message: error or latencies_s.append(message.latency())
    producer = new_producer(deployment.bootstrap, {"enable.idempotence": False, "on_delivery": on_delivery})
    producer.produce("events", "first")
    assert producer.flush(TIMEOUT_S) == 0
    latencies_s.clear()

    sent = 0
    while len(slow_puts) < SLOW_PUTS:
        producer.produce("events", "record")
        sent += 1
        producer.poll(0)
        time.sleep(0.02)
    assert producer.flush(TIMEOUT_S) == 0 and len(latencies_s) == sent

    hedges = node.metric("remote_hedged_requests_total")
    p99_ms = 1000 * statistics.quantiles(latencies_s, n=100)[-1]
    deployment.say(
        f"{sent} records: p99 {p99_ms:.0f} ms, at most {1000 * max(latencies_s):.0f} ms, {hedges:.0f} hedges"
    )
    assert hedges >= SLOW_PUTS
