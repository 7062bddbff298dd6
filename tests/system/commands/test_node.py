"""The flags of `serve`, and the commands that work on its files."""

import os
from pathlib import Path

import pytest

from system.harness.foreground import refused, serve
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
        with started(*SERVE, "--engine", engine) as broker:
            assert {min(usable)} in shard_cpus(broker), engine
        with started(*SERVE, "--engine", engine, "--no-cpu-pinning", "--shard-count", 2, "--enable-polling") as broker:
            found = shard_cpus(broker)
            assert len(found) >= 2 and all(cpus == usable for cpus in found), (engine, found)
            assert (
                broker.shown(r"shards +(.*)\n") == "2 without CPU pinning" and broker.shown(r"poll (\w+)") == "adaptive"
            )
    refused([*SERVE, "--no-cpu-pinning", "--cpus", min(usable)], "conflicts")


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
    assert cli.rows("tune", "--data-dir", data, "--seconds", 1, "--shards", 1)["settings"]["shards"] == 1
    unread = cli.start("verify", data)
    unread.stdout.close()
    assert unread.wait(60) == 0, unread.stderr.read()
    (data / "root").write_bytes(b"corrupt")
    assert cli.rows("verify", data, status=1)["problems"]
