"""The flags of `serve`, and the commands that work on its files."""

import os
from pathlib import Path

import pytest

from system.harness.foreground import refused, serve
from system.harness.metrics import Scrape
from system.harness.waiting import wait_until
from system.harness.web import get

SERVE = ["serve", "--in-memory", "--listen", "127.0.0.1:0"]


def shard_cpus(broker):
    broker.address()
    threads = Path(f"/proc/{broker.process.pid}/task").iterdir()
    return [
        os.sched_getaffinity(int(it.name)) for it in threads if (it / "comm").read_text() in ("shard-0\n", "shard-1\n")
    ]


def test_cpu_pinning(started):
    usable = os.sched_getaffinity(0)
    for engine in ("uring", "glommio", "epoll"):
        with started(*SERVE, "--engine", engine, "--cpus", max(usable)) as broker:
            assert {max(usable)} in shard_cpus(broker), engine
        with started(*SERVE, "--engine", engine, "--no-cpu-pinning", "--shard-count", 2, "--enable-polling") as broker:
            found = shard_cpus(broker)
            assert len(found) >= 2 and all(cpus == usable for cpus in found), (engine, found)
            assert (
                broker.shown(r"shards +(.*)\n") == "2 without CPU pinning" and broker.shown(r"poll (\w+)") == "adaptive"
            )
    refused([*SERVE, "--no-cpu-pinning", "--cpus", min(usable)], "conflicts")


def test_info_and_metrics_show_the_runtime(started):
    def shown(broker):
        [row] = broker.cli().rows("info")
        return [row[column] for column in ("engine", "shards", "cpus", "poll", "spin_us")]

    cpu = max(os.sched_getaffinity(0))
    flags = ["--admin", "127.0.0.1:0", "--engine", "epoll", "--shards", 2]
    with started(*SERVE, *flags, "--cpus", cpu, "--poll", "adaptive", "--spin-us", 125) as broker:
        assert shown(broker) == ["epoll", 2, f"{cpu},{cpu}", "adaptive", 125]
        scrape = Scrape(broker.url("admin").removeprefix("http://"))
        assert scrape.values("engine", engine="epoll") == [1] and scrape.values("shards") == [2]
        assert scrape.values("shard_cpu") == [cpu, cpu]
        assert [scrape.values("poll_mode", mode=mode) for mode in ("park", "adaptive", "spin")] == [[0], [1], [0]]
        assert scrape.values("poll_spin_seconds") == [0.000125]

    with started(*SERVE, "--admin", "127.0.0.1:0", "--no-cpu-pinning") as broker:
        assert shown(broker) == [broker.shown(r"engine +(\w+),"), 1, "unpinned", "park", None]
        assert Scrape(broker.url("admin").removeprefix("http://")).values("shard_cpu") == []


@pytest.mark.parametrize("engine", ["glommio", "uring", "epoll"])
def test_poll_mode_changes_at_run_time(own_broker, engine):
    own_broker.node.engine, own_broker.node.shards = engine, 1
    broker = own_broker.start("--spin-us", 75)

    def wait_for(poll, spin_us):
        def is_shown():
            [row] = broker.cli.rows("info")
            return (row["poll"], row["spin_us"]) == (poll, spin_us)

        wait_until(f"the broker polls in the mode {poll}", is_shown)
        broker.cli.run("produce", "polled", poll)

    for key, poll, spin_us in (
        ("shard.poll.mode=spin", "spin", None),
        ("shard.poll.mode=adaptive", "adaptive", 75),
        ("shard.spin.us=200", "adaptive", 200),
    ):
        broker.cli.run("configs", "set", key)
        wait_for(poll, spin_us)
    broker.cli.run("configs", "set", "shard.poll.mode=sleep", status=1, says="park, adaptive, spin")

    # The dynamic values outlast a restart, and the flags apply again without them.
    broker.restart()
    wait_for("adaptive", 200)
    broker.cli.run("configs", "unset", "shard.poll.mode")
    wait_for("park", None)


def test_shards_that_share_a_cpu_do_not_change_to_spinning(started):
    with started(*SERVE, "--log-format", "json", "--shards", 2, "--cpus", max(os.sched_getaffinity(0))) as broker:
        broker.cli().run("configs", "set", "shard.poll.mode=spin")
        [warning] = wait_until("the broker has warned", lambda: broker.events("cannot spin"))
        assert warning["reason"] == "there are more shards than CPUs"
        assert broker.cli().rows("info")[0]["poll"] == "park"


def test_check_disk_is_critical_at_the_reserve(own_broker):
    own_broker.disk_reserve = "1000000GiB"
    cli = own_broker.start().cli
    wait_until("the broker has measured the disk", lambda: cli.start("check", "disk").wait() == 2)
    assert cli.text("check", "disk", "--crit", 101, status=2).startswith("CRITICAL - broker 1 rejects writes")
    cli.run("check", "disk", "--crit", "nan", status=3, says="expected a number")


def test_latency_of_an_idle_broker_is_not_an_error(own_broker):
    cli = own_broker.start().cli
    admin = ["--admin", own_broker.node.admin]
    assert cli.text("latency", *admin, says="no Produce requests since startup") == ""
    assert cli.rows("latency", "--last", "1m", *admin, says="no Produce requests in the last 60 s") == []


def test_log_levels(started):
    """`--log-level` sets the levels at startup, and a typo does not silence the log."""
    for text, root in [("tailwater_storage=debug", "warn"), ("error,tailwater_storage=debug", "error")]:
        with started(*SERVE, "--log-level", text, "--admin", "127.0.0.1:0") as broker:
            assert [get(broker.url("admin") + path) for path in ("/health", "/ready")] == ["ok\n", "ready\n"]
            levels = {row["logger"]: row["level"].lower() for row in broker.cli().rows("log-level")}
            assert (levels["root"], levels["tailwater_storage"]) == (root, "debug"), levels
    refused([*SERVE, "--log-level", "debgu"], "`debgu` is not a level")


@pytest.mark.slow
def test_offline_reports(work, started):
    data, bucket = work / "data", f"file://{work}/bucket"
    with started(*serve(work, "--remote-storage", bucket)) as broker:
        cli = broker.cli()
        cli.run("produce", "kept", "x")
        wait_until("the metadata is backed up", lambda: cli.start("verify", bucket).wait() == 0)
    report = cli.rows("verify", data)
    assert report["problems"] == [] and report["wal_files"] > 0, report
    assert cli.rows("verify", bucket)["metadata_backups"] > 0
    assert cli.rows("restore", bucket, "--dry-run")["dry_run"]
    assert (
        cli.rows("tune", "--data-dir", data, "--budget", "0s", "--seconds", 1, "--shards", 1)["settings"]["shards"] == 1
    )
    unread = cli.start("verify", data)
    unread.stdout.close()
    assert unread.wait(60) == 0, unread.stderr.read()
    (data / "root").write_bytes(b"corrupt")
    assert cli.rows("verify", data, status=1)["problems"]
