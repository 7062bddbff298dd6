"""Interrupted switchovers, failovers, and sources that lose records."""

import contextlib
import json
import shutil
import threading

import pytest

from system.harness.proxy import Proxy
from system.links.commands import LINK, assert_read_only, links, mirror, status, wait_for_records, write


@contextlib.contextmanager
def delayed_switchover(destination, source, action, *flags):
    """Yields the command's process, whose first request for `action` is delayed meanwhile, and dropped if it is killed."""
    reached, released = threading.Event(), threading.Event()

    def on_data(data):
        if ('{"' + action).encode() in data:
            reached.set()
            released.wait()
            return process.poll() is not None

    with contextlib.ExitStack() as stack:
        ports = (int(side.bootstrap.split(":")[1]) for side in (destination, source))
        own, other = (stack.enter_context(contextlib.closing(Proxy(port, on_data))).url for port in ports)
        process = destination.cli.start("links", "switchover", LINK, "-b", own, "--from", other, *flags)
        stack.callback(process.communicate)
        stack.callback(released.set)
        destination.wait("the request is sent", lambda: reached.is_set() or process.poll() is not None)
        assert reached.is_set(), process.stderr.read()
        yield process


def interrupt_switchover(destination, source, action):
    with delayed_switchover(destination, source, action) as process:
        process.kill()
        process.wait()


def test_cancelled_switchover_cannot_promote(east, west):
    mirror(west, east)
    with delayed_switchover(west, east, "promote") as switchover:
        links(west, "switchover", "--cancel")
        write(east, "second")
    assert switchover.returncode == 1
    assert_read_only(west)
    wait_for_records(west, "first", "second")


@pytest.mark.slow
def test_late_cancellation_cannot_unfreeze_the_source_of_another_switchover(east, west):
    mirror(west, east)
    interrupt_switchover(west, east, "promote")
    with delayed_switchover(west, east, "unfreeze", "--cancel") as cancellation:
        interrupt_switchover(west, east, "reverse")
    assert cancellation.returncode == 1
    assert_read_only(east)
    write(west, "west")


@pytest.mark.slow
@pytest.mark.parametrize("step", ["freeze", "promote", "reverse"])
@pytest.mark.parametrize("returns", [False, True])
def test_overtaken_switchover_changes_nothing(east, west, step, returns):
    mirror(west, east)
    with delayed_switchover(west, east, step):
        links(west, "switchover")
        if returns:
            links(east, "switchover")
    active, standby = (east, west) if returns else (west, east)
    assert_read_only(standby)
    write(active, "second")
    wait_for_records(standby, "first", "second")


@pytest.mark.slow
def test_switchover_is_not_cancelled_from_another_standby(east, west, new):
    north = new("north").start()
    for side in (west, north):
        mirror(side, east)
    interrupt_switchover(west, east, "reverse")
    links(north, "switchover", "--cancel", status=1, says="not known to be this cluster")
    assert_read_only(east)


@pytest.mark.parametrize("restarts", [False, pytest.param(True, marks=pytest.mark.slow)])
@pytest.mark.parametrize("step", [pytest.param("freeze", marks=pytest.mark.slow), "promote", "reverse"])
def test_interrupted_switchover_is_completed_by_repeating_it(east, west, step, restarts):
    mirror(west, east)
    interrupt_switchover(west, east, step)
    for side in (east, west) if restarts else ():
        side.restart()
    writable = {"freeze": east, "reverse": west}.get(step)
    for side in (east, west):
        write(side, "between") if side is writable else assert_read_only(side)
    if step == "reverse":
        links(west, "switchover", "--cancel", status=1, says="already promoted")
    assert links(west, "switchover") == links(west, "switchover")
    assert_read_only(east)
    write(west, "west")
    links(east, "switchover")
    write(east, "east")
    for side in (east, west):
        wait_for_records(side, "first", *["between"] * bool(writable), "west", "east")


@pytest.mark.slow
def test_frozen_source_is_released_with_or_without_the_destination(east, west):
    mirror(west, east)
    interrupt_switchover(west, east, "promote")
    links(west, "switchover", "--cancel")
    write(east, "second")
    wait_for_records(west, "first", "second")
    interrupt_switchover(west, east, "promote")
    west.node.kill()
    links(east, "unfreeze", says="dry run")
    assert_read_only(east)
    links(east, "unfreeze", "-y")
    write(east, "third")


@pytest.mark.slow
def test_switchover_waits_for_an_open_transaction(east, west):
    mirror(west, east)
    producer = east.producer({"transactional.id": "open"})
    producer.init_transactions(60)
    producer.begin_transaction()
    producer.produce("orders", "open")
    assert producer.flush(60) == 0
    west.wait("the record is mirrored", lambda: links(west, "verify")[0]["to"] == 2)
    links(west, "switchover", "--timeout", "2s", status=3, says="nothing was promoted.*open transaction")
    write(east, "second")
    waiting = west.cli.start("links", "switchover", LINK)
    east.wait("the topic is frozen", lambda: status(east).get("state") == "frozen")
    producer.commit_transaction(60)
    errors = waiting.communicate()[1]
    assert waiting.returncode == 0, errors
    wait_for_records(west, "first", "open", "second")


@pytest.mark.slow
def test_failover_reports_the_known_lag(east, west):
    east.cli.run("produce", "orders", "x" * 100_000, "-n", 199)
    mirror(west, east, "--rate", "10KiB")
    west.wait("the lag is known", lambda: status(west)["lag"])
    with east.node.paused():
        assert links(west, "failover", "--dry-run")[0]["missing"] > 0
        assert_read_only(west)
        [row] = links(west, "failover", says="missing: [1-9]")
    assert row["offset"] + row["missing"] == 200


def test_way_back_after_a_failover(east, west):
    """Follows docs/migrate.md."""
    mirror(west, east)
    wait_for_records(west, "first")
    west.node.kill()
    write(east, "unmirrored")
    east.node.kill()
    west.start()
    [row] = links(west, "failover", says="an unknown number")
    assert (row["offset"], row["missing"]) == (1, None)
    write(west, "west")
    east.start()
    links(west, "switchover", status=1, says="writable on both")
    [row] = json.loads(links(west, "verify", "--format", "json", status=1))
    assert (row["to"], row["lag"], row["status"]) == (1, 1, "lacks the source's offsets from 1")
    saved = east.cli.run("consume", "orders", "-p", 0, "-o", row["to"], "--format", "jsonl")
    west.cli.run("produce", "orders", "-p", 0, "--input", "jsonl", stdin=saved)
    east.delete_topic("orders")
    mirror(east, west)
    links(west, "resume")
    links(east, "switchover")
    write(east, "east")
    for side in (east, west):
        wait_for_records(side, "first", "west", "unmirrored", "east")


@pytest.mark.slow
@pytest.mark.parametrize("loss", ["restored", "recreated", "wiped"])
def test_mirror_keeps_what_the_source_has_lost(east, west, loss):
    """The source gets the same end offset again, with another record."""
    east.node.stop()
    shutil.copytree(east.node.data, east.work / "backup")
    east.start()
    write(east, "second")
    mirror(west, east)
    wait_for_records(west, "first", "second")
    west.node.stop()
    if loss == "recreated":
        east.delete_topic("orders")
    else:
        east.node.kill()
        shutil.rmtree(east.node.data)
        if loss == "restored":
            (east.work / "backup").rename(east.node.data)
        east.start()
    for _ in range(1 if loss == "restored" else 2):
        write(east, "other")
    west.start()
    west.wait("the loss is reported", lambda: west.cli.rows("links", "list")[0]["state"] == "failing")
    switchover = west.cli.start("links", "switchover", LINK, "--timeout", "1s")
    assert switchover.communicate() and switchover.returncode in (1, 3)
    assert_read_only(west)
    links(west, "failover")
    wait_for_records(west, "first", "second")


def switch_over_and_restore(destination, source, restored):
    """Returns one side to its state before a switchover."""
    mirror(destination, source)
    wait_for_records(destination, "first")
    with restored.node.paused():
        backup = shutil.copytree(restored.node.data, restored.work / "backup")
    links(destination, "switchover")
    restored.node.stop()
    shutil.rmtree(restored.node.data)
    backup.rename(restored.node.data)
    restored.start()


def test_topics_that_mirror_each_other_after_a_restore_are_reported(east, west):
    switch_over_and_restore(west, east, restored=west)
    for side in (east, west):
        side.wait("the cycle is reported", lambda side=side: "neither is writable" in str(status(side)["message"]))
    links(west, "failover")
    write(west, "second")
    wait_for_records(east, "first", "second")


def test_source_that_is_writable_after_a_restore_is_reported(east, west):
    switch_over_and_restore(west, east, restored=east)
    west.wait("the source is reported", lambda: "the source does not mirror" in str(status(west)["message"]))


@pytest.mark.slow
def test_switchover_gives_up_on_a_source_that_stops_responding(east, west):
    mirror(west, east)
    with delayed_switchover(west, east, "freeze", "--timeout", "1s") as switchover:
        error = switchover.stderr.read().decode()
    assert switchover.returncode == 3 and "nothing was promoted" in error and "5s" in error, error
    assert_read_only(west)
