"""`top` and `shell` on a terminal, colours, progress bars, `bench` and `quickstart`."""

import contextlib
import json
import os
import re
import shlex
import shutil
import signal
import tempfile
import time
from pathlib import Path

import pytest

from system.commands.marks import also_on_kafka_if_slow
from system.commands.terminal import Terminal
from system.harness.ports import free_address
from system.harness.waiting import wait_until

BRIEF = ["--warm-up", "100ms", "--duration", "300ms"]
# Settings that let several brokers share a small test machine.
SMALL = ["--shards", 1, "--wal-size", "32MiB", "--memory", "256MiB", "--disk-reserve", "64MiB"]


@contextlib.contextmanager
def running(process):
    try:
        yield process
    finally:
        process.kill()
        process.communicate()


def test_shell_history(cli):
    """The history outlives the shell, is limited, and has no line that may hold a secret."""
    file = Path(cli.environment["XDG_STATE_HOME"], "tailwater/history")

    def session(lines, *flags):
        with Terminal(cli, "shell", *flags) as shell:
            shell.wait_for("tailwater>")
            shell.type("\r".join([*lines, "exit\r"]))
            assert shell.wait() == 0
            return shell.output

    assert cli.rows("history") == [] and not file.exists()

    # With --help, these succeed, so only their words can keep them out.
    private = [
        "-X sasl.password=hunter2 info",
        "info -Xsasl.jaas.config=hunter2",
        "acl user create alice -phunter2",
        "configs set ssl.keystore.key=hunter2",
        "schemas list --registry-url http://alice:hunter2@localhost",
        "transforms alter mask --env SALT=hunter2",
        "verify data --encryption-key hunter2",
        " produce t hunter2",
    ]
    public = ["tokens list -X sasl.password=env:P --help", "info"]
    assert session(["hunter2", *(f"{line} --help" for line in private), *public]).count("error:") == 1
    assert file.read_text().splitlines() == public and file.stat().st_mode & 0o077 == 0, file.read_text()
    assert [row["command"] for row in cli.rows("history")] == public
    up = "\x1b[A"
    assert "LEADER_COUNT" not in session([up, "profile list"], "--no-history")
    file.write_text("old\n" * 2000 + file.read_text())
    assert "LEADER_COUNT" in session([up])
    assert file.read_text().splitlines() == ["old"] * 998 + [*public, "info"]


def test_no_color(cli):
    cli.environment.pop("NO_COLOR", None)
    serve = [
        "serve",
        "--in-memory",
        "--listen",
        "127.0.0.1:0",
        "--log-level",
        "warn",
        "--set",
        "log.message.format.version=3.0",
    ]
    for words, ready in [(["topics", "--wrong"], "Usage"), (["top"], "q quit"), (serve, "recovered")]:
        for flags in ([], ["--no-color"]):
            with Terminal(cli, *flags, *words) as terminal:
                terminal.wait_for(ready)
                assert bool(re.search(r"\x1b\[(\d+;)?3[0-8](;[\d;]*)?m", terminal.output)) != bool(flags), (
                    flags,
                    words,
                )
                terminal.process.terminate()
                terminal.wait()


def test_top_ui(cli, own_broker):
    """`top` is a full-screen UI on a terminal, survives its broker, and always restores the terminal."""
    node = own_broker.start().node
    admin = node.admin
    address = node.address
    wait_until("the broker is ready", lambda: cli.start("check", "ready", "--admin", admin).wait() == 0)
    words = ["top", "--admin", admin, "-b", address]
    for number in (signal.SIGTERM, signal.SIGINT):
        with Terminal(cli, *words) as top:
            top.wait_for("q quit")
            top.process.send_signal(number)
            assert top.wait() == -number and top.is_restored(), number
    with Terminal(cli, *words) as top:
        top.wait_for("q quit")
        top.hang_up()
        assert top.process.wait(60) != 0
    with Terminal(cli, *words, "--api", "Nothing") as top:
        assert top.wait() == 2 and "\x1b" not in top.output, top.output
    with running(cli.start(*words, "--by", "topic", "--format", "jsonl")) as piped, Terminal(cli, *words) as top:
        with running(
            cli.start(
                "produce",
                "watched",
                "x" * 1000,
                "-n",
                10**6,
                "--rate",
                200,
                "-b",
                address,
                "-X",
                "client.id=a\x1b]0;b\x07",
            )
        ):
            top.wait_for(r"(?s)records [1-9]\d*/s.*Throughput.*Produce latency.*[\u2801-\u28ff].*wal_")
            top.type("4")
            top.wait_for(r"watched +1 +[1-9]")
            top.type("6")
            top.wait_for(re.escape(r"a\u001b]0;b\u0007"))
            assert "watched" in (json.loads(line)["topic"] for line in piped.stdout)
        top.resize((5, 20))
        top.wait_for("too small")
        top.resize((24, 80))
        node.kill()
        top.wait_for("Retrying: cannot reach the admin API")
        top.type("?")
        top.wait_for("reverse the order")
        top.type("q")
        assert top.wait() == 0 and top.is_restored()


def test_progress(cli):
    """Long operations show a bar on a terminal and erase it. Quick ones and those without a terminal show none."""
    with tempfile.TemporaryDirectory() as work:
        lines, fifo = Path(work) / "lines", Path(work) / "fifo"
        lines.write_text("line\n" * 1000)
        os.mkfifo(fifo)
        cli.run("produce", "slow", "--file", lines, says="^1000 records written to slow$")
        slow = {
            r"producing .* [1-9]\d*/1,000 records, ETA": ["produce", "slow", "x", "-n", 1000, "--rate", 5],
            r"producing .* [1-9]\d* B/4.88 KiB": ["produce", "slow", "--file", lines, "--rate", 5],
            r"exporting .*/1,0\d\d offsets": ["topics", "export", "slow", "-o", fifo],
        }
        # Nothing reads this FIFO, so the export blocks when it is full.
        with open(os.open(fifo, os.O_RDONLY | os.O_NONBLOCK), "rb"), contextlib.ExitStack() as stack:
            terminals = {bar: stack.enter_context(Terminal(cli, *words)) for bar, words in slow.items()}
            bundle = stack.enter_context(Terminal(cli, "bundle", "-o", f"{work}/bundle"))
            for bar, terminal in terminals.items():
                terminal.wait_for(bar)
            assert bundle.wait() == 0 and re.search(r"collecting .*%", bundle.output), bundle.output
            assert bundle.screen().strip().startswith("wrote"), bundle.screen()
        with Terminal(cli, "topics", "import", fifo, "--execute") as importing:
            with fifo.open("w") as pipe:
                print(*['{"topic": "slow", "value": "x"}'] * 2, sep="\n", file=pipe, flush=True)
                importing.wait_for(r"importing [1-9]\d* B")
            assert importing.wait() == 0 and importing.screen().endswith("imported 2 records into slow"), (
                importing.screen()
            )


def bench_topics(cli, *words):
    return [row["topic"] for row in cli.rows("topics", "list", *words) if row["topic"].startswith("tailwater-bench-")]


@also_on_kafka_if_slow
def test_bench(cli):
    """Every profile completes all its records, and no outcome leaves the topic behind."""
    for profile in cli.rows("bench", "--list"):
        rows = cli.rows("bench", profile["profile"], *BRIEF, "--rate", 1000, "--producers", 3, "--partitions", 2)
        assert [row["measure"] for row in rows] == ["produce", "end-to-end"][
            : 1 + (profile["profile"] == "end-to-end")
        ], rows
        for row in rows:
            assert (row["records"], row["errors"], row["unfinished"], row["size"]) == (300, 0, 0, profile["size"]), row
            assert 0 < row["p50_us"] <= row["p99_us"] <= row["p999_us"] <= row["max_us"], row
    [row] = cli.rows("bench", "latency", *BRIEF, "--rate", "max", "--acks", 1, "--size", "4KiB")
    assert (row["rate"], row["acks"], row["size"], row["errors"]) == (None, "1", 4096, 0), row
    for wrong in (["nothing"], ["latency", "--rate", 0], ["latency", "-d", "0s"], ["end-to-end", "--size", 7]):
        cli.run("bench", *wrong, status=2)
    cli.run("bench", "latency", "-b", "127.0.0.1:1", status=3)
    cli.run("bench", "latency", "--replication-factor", 9, status=1, says="INVALID_REPLICATION_FACTOR")
    cli.run("bench", "latency", "--size", "2MiB", status=1, says="cannot start.*MESSAGE_TOO_LARGE")
    with Terminal(cli, "bench", "latency", "--warm-up", "0s", "--duration", "1h") as terminal:
        terminal.wait_for(r"bench .*% [1-9]\d* records")
        assert bench_topics(cli)
        terminal.type("\x03")
        assert terminal.wait() == -signal.SIGINT
    wait_until("the topics are deleted", lambda: not bench_topics(cli))


def bench_with_faults(cli, node, seconds):
    """Runs a benchmark whose broker stalls and then rejects its records. Returns the exit status, stderr and result."""
    address = node.address
    words = [
        "bench",
        "latency",
        "-b",
        address,
        "--warm-up",
        "0s",
        "--duration",
        f"{seconds}s",
        "--rate",
        20,
        "--format",
        "json",
    ]
    with running(cli.start(*words)) as load:
        # An unoptimized build prints warnings first.
        topic = next(word for line in load.stderr for word in line.decode().split() if "tailwater-bench-" in word)
        has_records = lambda: cli.start("consume", topic, "-n", 2, "-f", "%o", "-b", address).communicate()[0] == b"01"
        wait_until("the load has started", lambda: has_records() or load.poll() is not None)
        # The sleep is the injected fault.
        with node.paused():
            time.sleep(0.5)
        cli.start("topics", "alter", topic, "-c", "max.message.bytes=100", "-b", address).communicate()
        out, err = load.communicate(timeout=120)
        return load.returncode, err, json.loads(out)[0]


@pytest.mark.slow
def test_bench_faults(cli, own_broker):
    """A stalled broker shows in the latency, and rejected records count as errors."""
    node = own_broker.start().node
    # On a slow machine, a short benchmark ends before the faults.
    for seconds in (2, 8, 32):
        status, err, row = bench_with_faults(cli, node, seconds)
        if row["errors"]:
            break
    assert status == 1 and b"MESSAGE_TOO_LARGE" in err, err
    assert row["records"] + row["errors"] == 20 * seconds and row["max_us"] > 400_000, row
    assert not bench_topics(cli, "-b", node.address)


def quickstart_commands(cli, *words):
    """Runs `quickstart` without a terminal, and returns the commands that it prints, by subcommand."""
    process = cli.start("quickstart", "--admin", free_address(), *words)
    out, err = process.communicate(timeout=60)
    # Whether the host passes the checks does not depend on the command.
    assert process.returncode == 0 or b"on this host" in err, err
    return printed_commands(out.decode())


def answers(work, name):
    return ["-o", f"{work}/{name}.toml", "--data-dir", f"{work}/{name}", "--address", free_address()]


def printed_commands(text):
    commands = [shlex.split(line) for line in re.findall(r"(?m)^  tailwater (.*)", text.partition("Wrote")[2])]
    return {words[0]: words for words in commands}


def try_commands(cli, commands):
    wait_until("the broker serves clients", lambda: cli.start(*commands["produce"]).wait() == 0)
    assert cli.text(*commands["consume"]) == "hello\n"
    cli.run(*commands["bench"], *BRIEF)
    cli.run(*commands["top"], "--once")


def test_quickstart(cli):
    """The printed commands work, for answers on a terminal and for a secured node."""
    with tempfile.TemporaryDirectory() as work, contextlib.ExitStack() as stack:
        serve = lambda commands: stack.enter_context(running(cli.start(*commands["serve"], *SMALL)))
        file = Path(work) / "trial.toml"
        with Terminal(cli, "quickstart", "-o", file, "--admin", free_address()) as terminal:
            dialogue = [
                (r"Setup \[try\]", "maybe"),
                ("expected one of", ""),
                ("Data directory", f'{work}/my "data"'),
                ("Address", "0.0.0.0:1"),
                ("wildcard", free_address()),
                (r"Security \[none\]", ""),
            ]
            for question, answer in dialogue:
                terminal.wait_for(question)
                terminal.type(answer + "\n")
            terminal.wait()
            commands = printed_commands(terminal.screen())
        serve(commands)
        try_commands(cli, commands)
        written = file.read_text()
        cli.run("quickstart", "-o", file, status=1, says="already exists")
        assert file.read_text() == written
        for wrong in (
            ["--setup", "cluster"],
            ["--voters", "1@a:1"],
            ["--data-dir", file],
            ["--setup", "cluster", "--voters", "1@a:1", "--node-id", 2],
        ):
            cli.run("quickstart", "-o", f"{work}/none", *wrong, status=2)
        assert not Path(f"{work}/none").exists()

        commands = quickstart_commands(cli, "--setup", "node", *answers(work, "node"))
        assert "\nsecure = true\n" in Path(f"{work}/node.toml").read_text()
        serve(commands)
        try_commands(cli, commands)


@pytest.mark.slow
def test_quickstart_cluster(cli):
    """The printed commands form a secured cluster."""
    with tempfile.TemporaryDirectory() as work, contextlib.ExitStack() as stack:
        serve = lambda commands: stack.enter_context(running(cli.start(*commands["serve"], *SMALL)))
        voters = ",".join(f"{node}@{free_address()}" for node in (1, 2, 3))
        nodes = [
            quickstart_commands(cli, "--setup", "cluster", "--voters", voters, "--node-id", node, *answers(work, node))
            for node in (1, 2, 3)
        ]
        serve(nodes[0])
        wait_until("node 1 has written its secrets", Path(f"{work}/1/secure/client.json").exists)
        for node in (2, 3):
            shutil.copytree(f"{work}/1/secure", f"{work}/{node}/secure")
            serve(nodes[node - 1])
        wait_until(
            "the cluster has formed",
            lambda: cli.start("info", *nodes[0]["cluster"][2:], "--format", "jsonl").communicate()[0].count(b"\n") == 3,
        )
        try_commands(cli, nodes[0])
        cli.run("bench", "end-to-end", *nodes[0]["bench"][2:], *BRIEF)
