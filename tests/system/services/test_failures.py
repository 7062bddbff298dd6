"""Writes through two instances at once, while services and brokers are killed."""

import contextlib
import functools
import itertools
import json
import random
import threading
from concurrent.futures import ThreadPoolExecutor, wait

import pytest

from system.harness.deployment import unique
from system.harness.waiting import wait_until
from system.harness.web import DISCONNECTED, events, open_request, request
from system.services.schemas import unique_record


def retried(urls, method, path, body=None, headers=None):
    """Repeats a request on random instances until it gets a definite response."""

    def attempt():
        with contextlib.suppress(*DISCONNECTED):
            response = request(method, random.choice(urls) + path, body, headers)
            return response.status < 500 and response.status != 429 and response

    return wait_until(f"{method} {path} succeeds", attempt, 240).ok()


def restart(node):
    node.restart()
    node.cluster.wait(
        "all nodes see each other", lambda: all(len(each.metadata()["brokers"]) == 3 for each in node.cluster.running())
    )


def follow(stack, path, received, is_done):
    """Appends a topic's values to `received`, resuming on a random instance whenever the stream breaks."""
    resume = {}
    while not is_done():
        with (
            contextlib.suppress(*DISCONNECTED),
            open_request("GET", f"{random.choice(stack.apis)}{path}/events?from=earliest", headers=resume) as stream,
        ):
            for kind, position, data in events(stream) if stream.status < 500 else ():
                assert kind != "error", data
                resume = {"Last-Event-ID": position} if position else resume
                received += [data] if kind == "message" else []
                if is_done():
                    return


@pytest.mark.brokers("cluster", "kafka")
def test_nothing_is_lost_or_repeated_through_kills(stack):
    path, stop = f"/v1/topics/{stack.topic(3)}", threading.Event()
    schemas, written, received, numbers = [], {}, [], itertools.count()

    def register():
        while not stop.is_set():
            subject, body = unique("s"), unique_record()
            schemas.append(
                (retried(stack.registries, "POST", f"/subjects/{subject}/versions", body)["id"], subject, body)
            )

    def produce():
        while not stop.is_set():
            number = next(numbers)
            written[number] = retried(
                stack.apis, "POST", f"{path}/records?key={number}", number, {"Idempotency-Key": str(number)}
            )

    with ThreadPoolExecutor(5) as pool:
        writers = [pool.submit(work) for work in (register, register, produce, produce)]
        is_complete = lambda: all(each.done() for each in writers) and (failed or len(received) >= len(written) + 1)
        failed = False
        reader = pool.submit(follow, stack, path, received, is_complete)
        try:
            # A single Kafka node that is killed during a commit can complete it without writing all markers, which
            # leaves a hanging transaction.
            broker_kills = (
                [functools.partial(restart, node) for node in stack.broker.running()]
                if stack.broker.is_tailwater
                else []
            )
            for fault in [lambda: None, stack.instances[0].restart, *broker_kills, stack.instances[1].restart]:
                fault()
                goals = len(schemas) + 10, len(written) + 10
                has_advanced = lambda: len(schemas) >= goals[0] and len(written) >= goals[1]
                wait_until(
                    "all writers advance",
                    lambda: has_advanced() or any(each.done() and not each.result() for each in writers),
                    240,
                )
            stop.set()
            for writer in writers:
                writer.result()
            # A last record ends the reader.
            last = retried(stack.apis, "POST", f"{path}/records", b"-1", {"Idempotency-Key": "last"})
            wait([reader], 240)
            assert reader.done(), f"the stream stalled after {len(received)} of {len(written) + 1} records"
            reader.result()
        finally:
            failed = True
            stop.set()
    assert sorted((each["value"], each["partition"], each["offset"]) for each in received) == sorted(
        (number, at["partition"], at["offset"]) for number, at in {**written, -1: last}.items()
    )
    assert len({schema_id for schema_id, _, _ in schemas}) == len(schemas), "an ID was assigned twice"
    stack.instances[0].restart()
    for url in stack.registries:
        for schema_id, subject, body in schemas:
            found = retried([url], "GET", f"/subjects/{subject}/versions/latest")
            assert (found["id"], found["version"], json.loads(found["schema"])) == (
                schema_id,
                1,
                json.loads(body["schema"]),
            )
    print(f"{len(schemas)} schemas and {len(written)} records")
