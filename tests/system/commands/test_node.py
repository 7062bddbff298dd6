"""Cases of tests/clients/commands for the flags of `serve`, and the commands that work on its files."""
import os
import tempfile
from pathlib import Path

from served import get, refused, serve, started
from waiting import wait_until

SERVE = ["serve", "--in-memory", "--listen", "127.0.0.1:0"]


def shard_cpus(broker):
    broker.address()
    threads = Path(f"/proc/{broker.process.pid}/task").iterdir()
    return [os.sched_getaffinity(int(it.name)) for it in threads if (it / "comm").read_text() in ("shard-0\n", "shard-1\n")]


def cpu_pinning(_cli):
    usable = os.sched_getaffinity(0)
    for engine in ("uring", "glommio", "epoll"):
        with started(*SERVE, "--engine", engine) as broker:
            assert {min(usable)} in shard_cpus(broker), engine
        with started(*SERVE, "--engine", engine, "--no-cpu-pinning", "--shard-count", 2, "--enable-polling") as broker:
            found = shard_cpus(broker)
            assert len(found) >= 2 and all(cpus == usable for cpus in found), (engine, found)
            assert broker.shown(r"shards +(.*)\n") == "2 without CPU pinning" and broker.shown(r"poll (\w+)") == "adaptive"
    refused([*SERVE, "--no-cpu-pinning", "--cpus", min(usable)], "conflicts")


def log_levels(cli):
    """`--log-level` sets the levels at startup, and a typo does not silence the log."""
    for text, root in [("tailwater_storage=debug", "warn"), ("error,tailwater_storage=debug", "error")]:
        with started(*SERVE, "--log-level", text, "--admin", "127.0.0.1:0") as broker:
            assert [get(broker.url("admin") + path) for path in ("/health", "/ready")] == ["ok\n", "ready\n"]
            levels = {row["logger"]: row["level"].lower() for row in cli.rows("log-level", "-b", broker.address())}
            assert (levels["root"], levels["tailwater_storage"]) == (root, "debug"), levels
    refused([*SERVE, "--log-level", "debgu"], "`debgu` is not a level")


def offline_reports(cli):
    with tempfile.TemporaryDirectory() as work:
        data, bucket = Path(work, "data"), f"file://{work}/bucket"
        with started(*serve(Path(work), "--remote-storage", bucket)) as broker:
            cli.run("produce", "kept", "x", "-b", broker.address())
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
