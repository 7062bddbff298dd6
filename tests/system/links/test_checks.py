"""What `check cluster` says about links, and the time limit of all checks."""

import contextlib
import socket

import pytest

from system.harness.proxy import Proxy
from system.links.commands import LINK, links, mirror, write
from system.links.test_failures import interrupt_switchover

OK, WARNING, CRITICAL, UNKNOWN = range(4)


def wait_for_check(side, code, text=""):
    def is_reported():
        check = side.cli.start("check", "cluster")
        line = check.communicate()[0].decode()
        return check.returncode == code and text in line

    side.wait(f"the check exits with {code} and reports {text!r}", is_reported)


def test_interrupted_switchover_is_reported_on_both_sides(east, west):
    mirror(west, east)
    wait_for_check(west, OK)

    interrupt_switchover(west, east, "promote")
    wait_for_check(east, CRITICAL, "1 topic frozen by an unfinished switchover, such as orders")
    wait_for_check(west, CRITICAL, "1 topic read-only on both sides, such as orders")

    interrupt_switchover(west, east, "reverse")
    wait_for_check(east, CRITICAL, "frozen")
    wait_for_check(west, WARNING, "not mirrored by the source")

    links(west, "switchover")
    for side in (east, west):
        wait_for_check(side, OK)


def test_unreachable_paused_and_diverged_sources_are_reported(east, west):
    mirror(west, east)
    east.node.kill()
    wait_for_check(west, WARNING, f"link {LINK} is failing")
    links(west, "pause")
    wait_for_check(west, OK, f"link {LINK} is paused")

    links(west, "failover")
    east.start()
    write(east, "late")
    links(west, "resume")
    wait_for_check(west, WARNING, "changed on the source since the failover")


def test_unreadable_status_of_one_link_hides_no_other(east, west):
    links(west, "create", "--from", "127.0.0.1:1", "--topics", "x", "--timeout", "100ms", link="broken", status=3)
    mirror(west, east)

    # The proxy drops the requests for one link's status.
    port = int(west.bootstrap.split(":")[1])
    with contextlib.closing(Proxy(port, lambda data: LINK.encode() in data and b"status" in data)) as proxy:
        flags = ["-b", proxy.url, "-X", "default.api.timeout.ms=500"]
        rows = west.cli.rows("links", "list", *flags)
        line = west.cli.text("check", "cluster", *flags, status=WARNING)
    assert [(row["link"], row["state"]) for row in rows] == [("broken", "failing"), (LINK, "unknown")]
    assert "link broken is failing" in line and f"link {LINK} could not be checked" in line


@pytest.mark.parametrize(
    ("words", "subject"),
    [
        (["cluster"], "the brokers and partitions"),
        (["lag", "readers"], "the lag of group readers"),
        (["latency"], "the latency"),
        (["disk"], "the disks"),
        (["brokers", "--running", "1"], "the brokers"),
        (["ready"], "the broker's readiness"),
    ],
)
def test_check_ends_at_its_timeout_whatever_the_requests_may_take(new, words, subject):
    cli = new("unstarted").cli
    with socket.create_server(("127.0.0.1", 0)) as silent:
        address = f"127.0.0.1:{silent.getsockname()[1]}"
        flags = ["--admin" if words == ["ready"] else "-b", address, "-X", "request.timeout.ms=3600000"]
        line = cli.text("check", *words, *flags, "--timeout", "300ms", status=UNKNOWN)
    assert f"{subject} could not be checked (no result within --timeout 300ms)" in line
