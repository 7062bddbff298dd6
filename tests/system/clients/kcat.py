"""Tests kcat: produces lines with keys and headers for every codec and acks level, and consumes them."""

import json
import subprocess

from system.clients.vectors import OFFSET, TIMED
from system.harness.waiting import wait_until

LINES = [f"key {i}\tline {i} " + "word " * (i * 7) for i in range(40)]


def kcat(target, *words, **more):
    security = [word for key, value in target.librdkafka_security().items() for word in ("-X", f"{key}={value}")]
    done = subprocess.run(
        ["kcat", "-b", target.bootstrap, *security, *words],
        capture_output=True,
        timeout=60,
        check=False,
        text=True,
        **more,
    )
    if done.returncode != 0:
        raise AssertionError(f"kcat {' '.join(words)}: {done.stderr.strip()[-300:]}")
    return done.stdout


def read(target, topic, start):
    out = kcat(target, "-C", "-t", topic, "-p", "0", "-o", start, "-e", "-J", "-q", "-X", "fetch.wait.max.ms=20")
    return [json.loads(line) for line in out.splitlines()]


def auto_create(target, topic):
    """In a cluster, auto-creates a topic before the producer starts. With a standalone broker, the producer does."""
    target.await_leader(topic, lambda: (kcat(target, "-L", "-t", topic), kcat(target, "-Q", "-t", f"{topic}:0:-1")))


def compare(got, first):
    want = [line.split("\t") for line in LINES[first:]]
    if [[g["key"], g["payload"]] for g in got] != want:
        raise AssertionError(f"keys or values from {first} on differ ({len(got)} records)")
    if [g["offset"] for g in got] != list(range(first, len(LINES))):
        raise AssertionError(f"offsets from {first} on differ")
    if any(g["headers"] != ["trace", "a", "trace", "b"] for g in got):
        raise AssertionError("headers differ")


def cell(target, codec, acks):
    topic = f"{target.prefix}-kcat-{codec}-{acks}"
    produce = ["-P", "-t", topic, "-p", "0", "-K", "\t", "-H", "trace=a", "-H", "trace=b"]
    options = ["-X", f"compression.codec={codec}", "-X", f"acks={acks}", "-X", "batch.num.messages=8"]
    auto_create(target, topic)
    kcat(target, *produce, *options, input="\n".join(LINES) + "\n")
    if acks != "all":
        # Consumers see a record once it is durable, and only acks=all waits for that.
        wait_until("all lines can be read", lambda: len(read(target, topic, "beginning")) >= len(LINES))
    everything = read(target, topic, "beginning")
    compare(everything, 0)
    compare(read(target, topic, str(OFFSET)), OFFSET)
    # Records in one batch can share a timestamp, so expect the first record at or after it.
    at = everything[TIMED]["ts"]
    compare(read(target, topic, f"s@{at}"), next(g["offset"] for g in everything if g["ts"] >= at))


def group(target):
    """Checks that a group consumes part of a topic and resumes where it stopped."""
    topic = f"{target.prefix}-kcat-group"
    auto_create(target, topic)
    kcat(target, "-P", "-t", topic, "-p", "0", input="\n".join(f"line {i}" for i in range(40)) + "\n")
    got = []
    for count in (15, 25):
        out = kcat(target, "-q", "-G", topic, "-c", str(count), "-X", "auto.offset.reset=earliest", topic)
        got += out.splitlines()
    if got != [f"line {i}" for i in range(40)]:
        raise AssertionError(f"{len(got)} lines: {got}")


def listing(target):
    out = json.loads(kcat(target, "-L", "-J"))
    if not any(t["topic"] == f"{target.prefix}-kcat-none-all" for t in out["topics"]):
        raise AssertionError("the topic is not listed")


def check(target, subtests):
    for codec, acks in target.cells():
        with subtests.test(f"kcat {codec} acks={acks}"):
            cell(target, codec, acks)
    with subtests.test("kcat -L"):
        listing(target)
    with subtests.test("kcat -G"):
        group(target)
