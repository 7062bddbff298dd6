"""The commands for topics, records, groups and operators, and what the client does on its own."""

import base64
import itertools
import json
import os
import pty
import random
import re
import select
import signal
import socket
import struct
import subprocess
import sys
import tempfile
import termios
import time
from pathlib import Path

from system.commands.marks import also_on_kafka, only_on_kafka
from system.harness.batches import batch
from system.harness.cli import BINARY
from system.harness.ports import free_address
from system.harness.waiting import wait_until
from system.harness.web import get


def online_partitions(cli, topic):
    """Returns the topic's partition count, or 0 until all are online. Kafka's controller responds before its broker
    has the new metadata.
    """
    out, _ = cli.start("topics", "describe", topic, "--format", "jsonl").communicate()
    ends = [json.loads(line).get("log_end_offset") for line in out.splitlines()]
    return 0 if None in ends else len(ends)


def create(cli, topic, *words):
    cli.run("topics", "create", topic, *words)
    wait_until(f"{topic} is online", lambda: online_partitions(cli, topic))


@also_on_kafka
def test_info(cli, target):
    [broker] = cli.rows("info")
    assert broker["address"].endswith(cli.address.split(":")[1]) and broker["controller"], broker
    assert cli.text("info").splitlines()[0].split() == [
        "BROKER",
        "ADDRESS",
        "RACK",
        "CONTROLLER",
        "LEADER_COUNT",
        "CLUSTER",
        *(["ENGINE", "SHARDS", "CPUS", "POLL", "SPIN_US"] if target.is_tailwater else []),
    ]


@also_on_kafka
def test_topics(cli):
    create(cli, "plain", "-p", 3, "-c", "retention.ms=7200000")
    cli.run("topics", "create", "plain", status=1, says="TOPIC_ALREADY_EXISTS")
    cli.run("topics", "create", "plain", "--if-not-exists")
    cli.run("topics", "create", "other", "--dry-run")
    cli.run("topics", "create", "bad name", status=1, says="INVALID_TOPIC")
    cli.run("topics", "create", "other", "-c", "no.such=1", status=1, says="INVALID_CONFIG")
    found = {topic["topic"]: topic["partitions"] for topic in cli.rows("topics", "list")}
    assert found["plain"] == 3 and "other" not in found, found
    cli.run("topics", "alter", "plain", "-c", "max.message.bytes=2000000", "--reset", "retention.ms")
    own = lambda: {config["config"]: config["value"] for config in cli.rows("topics", "describe", "plain", "--configs")}
    wait_until("the config change is visible", lambda: own() == {"max.message.bytes": "2000000"})
    assert cli.text("topics", "describe", "plain").split("\n\n")[1].split() == [
        "CONFIG",
        "VALUE",
        "max.message.bytes",
        "2000000",
    ]
    assert "CONFIG" not in cli.text("topics", "describe", "plain", "-p")
    cli.run("topics", "add-partitions", "plain", 2)
    wait_until("the new partitions are online", lambda: online_partitions(cli, "plain") == 5)
    parts = cli.rows("topics", "describe", "plain")
    assert [part["partition"] for part in parts] == [0, 1, 2, 3, 4] and all(
        part["log_end_offset"] == 0 for part in parts
    ), parts
    cli.run("topics", "add-partitions", "plain", 0, status=2)
    cli.run("check", "disk", "--crit", 101)
    wait_until("the cluster is healthy", lambda: cli.start("check", "cluster").wait() == 0)
    assert cli.rows("topics", "watch", "plain", "-n", 1) == [{"topic": "plain", "records": 0, "log_end_offset": 0}]
    cli.run("topics", "watch", "none", "-n", 1, status=1, says="UNKNOWN_TOPIC")
    cli.run("topics", "delete", "plain", says="--execute")
    assert cli.rows("topics", "describe", "plain")
    cli.run("topics", "delete", "plain", "--execute")
    wait_until("the topic is deleted", lambda: "plain" not in cli.text("topics", "list"))
    cli.run("topics", "delete", "plain", "-y", status=1, says="UNKNOWN_TOPIC_OR_PARTITION")


@also_on_kafka
def test_records(cli):
    create(cli, "r", "-p", 1)
    written = cli.rows("produce", "r", "-m", "first", "-k", "a", "-H", "h=1", "-H", "h=2")
    assert written == [{"topic": "r", "records": 1, "partition": 0, "offset": 0}], written
    cli.run("produce", "r", stdin=b"two\n\nfour")
    cli.run("produce", "r", "-f", r"%k %v\n", stdin=b"b five\nc six six\n")
    cli.run("produce", "r", "-k", "a", "--null")
    cli.run("produce", "r", "x", "-n", 3, "-z", "zstd", "--acks", 1)
    wait_until(
        "the records are durable and therefore visible",
        lambda: cli.rows("topics", "describe", "r")[0]["log_end_offset"] == 10,
    )
    got = cli.run("consume", "r", "-f", r"%o|%k|%s|%S|%h\n").decode().splitlines()
    expected = ["0|a|first|5|h=1,h=2", "1||two|3|", "2|||0|", "3||four|4|", "4|b|five|4|", "5|c|six six|7|"]
    assert got[:6] == expected and got[6:] == ["6|a||-1|", "7||x|1|", "8||x|1|", "9||x|1|"], got
    offsets = lambda *words: cli.text("consume", "r", "-f", r"%o ", *words).split()
    assert offsets("-o", "-2") == ["8", "9"] and offsets("-o", "+8") == ["8", "9"]
    assert offsets("-o", "3:5") == ["3", "4"] and offsets("-o", "end") == [] and offsets("-n", 2) == ["0", "1"]
    assert len(offsets("--last", "1h")) == 10 and offsets("--at", "2099-01-01") == []
    assert offsets("--grep", "SIX", "-i") == ["5"] and offsets("--grep-key", "^[ab]$") == ["0", "4", "6"]
    assert offsets("--tail", 3) == ["7", "8", "9"] and offsets("-p", 0, "-o", 9) == ["9"]
    assert cli.text("consume", "r", "--jq", 'select(.key == "b") | .value') == '"five"\n'
    assert [row["offset"] for row in cli.rows("consume", "r", "-n", 2)] == [0, 1] and cli.rows(
        "consume", "r", "-o", "end"
    ) == []
    assert "timestamp: Unix" in cli.text("consume", "r", "--format", "help", "-b", "127.0.0.1:1")
    for wrong in (
        ["-o", "x"],
        ["--grep", "("],
        ["--jq", "{"],
        ["--sample", "2"] * 2,
        ["-p", 7],
        ["-f", "%z"],
        ["-X", "no=1"],
        ["-o", "start:+5"],
        ["-o", "0:3", "--follow"],
    ):
        cli.run("consume", "r", *wrong, status=2)
    cli.run("produce", "r", "x", "-p", 9, status=2, says="partition 9 does not exist")
    cli.run("produce", "r", "--format", "jsonl", status=2, says="--input")
    cli.run("produce", "r", "x", "-m", "y", status=2)
    cli.run("produce", "a b", "x", status=1, says="INVALID_TOPIC_EXCEPTION.*\n.*a topic name has")
    # Records before an invalid input line are still produced, and their count is reported.
    create(cli, "odd", "-p", 1)
    cli.run(
        "produce", "odd", "-f", "%k %v", status=1, says="(?s)producing 1 record\\b.*line 2", stdin=b"b five\nnone\n"
    )
    cli.run(
        "produce",
        "odd",
        "--input",
        "jsonl",
        status=1,
        says="(?s)producing 1 record\\b.*line 2",
        stdin=b'{"value":{"n":1.10}}\n{"id":5}\n',
    )
    assert cli.text("consume", "odd") == 'five\n{"n":1.10}\n'
    assert cli.text("consume", "odd", "--jq", ".value.n", status=1, says="offset 0(?s:.*)1 record\\b") == "1.10\n"
    # A group stops at the record on which the expression fails, and commits only the records before it.
    cli.run("produce", "odd", "last")
    assert (
        cli.text(
            "consume",
            "odd",
            "-G",
            "jq",
            "--jq",
            ".value | ascii_upcase",
            status=1,
            says="offset 1(?s:.*)without committing",
        )
        == '"FIVE"\n'
    )
    assert cli.text("consume", "odd", "-G", "jq", "-n", 2, "--follow") == '{"n":1.10}\nlast\n'
    cli.run("consume", "none", status=1, says="UNKNOWN_TOPIC_OR_PARTITION")
    cli.run("topics", "trim", "r", "--before", 4, says="--execute")
    cli.run("topics", "trim", "r", "--before", 4, "-y")
    assert offsets()[0] == "4"


def test_samples(cli):
    create(cli, "sampled", "-p", 3)
    cli.run("produce", "sampled", "-f", "%k %v", stdin="".join(f"{n} {n}\n" for n in range(1000)).encode())
    sample = lambda *words: [int(row["value"]) for row in cli.rows("consume", "sampled", "--sample", *words)]
    taken = sample(100)
    assert len(set(taken)) == len(taken) == 100 and taken == sample(100) and len({n // 200 for n in taken}) == 5, taken
    assert [n % 10 for n in sample(5, "--grep", "7$")] == [7] * 5
    assert cli.text("consume", "sampled", "--sample", 3, "--jq", ".value % 10 | select(. == 7)") == "7\n" * 3
    assert sample(0) == [] and sorted(sample(2000)) == sorted(sample("100%")) == list(range(1000))
    for wrong in ([0.5], [2, "--follow"], [2, "-G", "g"], [2, "-n", 1]):
        cli.run("consume", "sampled", "--sample", *wrong, status=2)


def test_time_templates(cli):
    create(cli, "timed")
    cli.run("produce", "timed", "--template", "{{now:%s %d.%m.%Y %H:%M:%S}}")
    seconds, text = cli.text("consume", "timed").split(" ", 1)
    assert text == time.strftime("%d.%m.%Y %H:%M:%S\n", time.gmtime(int(seconds))), text
    for wrong in ("{{now:%!}}", "{{now:YYYY}}", "{{now:}}"):
        cli.run("produce", "timed", "--template", wrong, status=2, says="invalid placeholder")


@also_on_kafka
def test_follow(cli):
    create(cli, "f", "-p", 2)
    process = cli.start("consume", "f", "--follow", "-n", 3, "-o", "start")
    made = '{"n":{{i}},"id":"{{uuid}}","x":{{random:1:9}}}'
    cli.run("produce", "f", "--template", made, "-n", 3, "--rate", 2)
    out, _ = process.communicate(timeout=60)
    values = sorted((json.loads(line) for line in out.splitlines()), key=lambda value: value["n"])
    assert [value["n"] for value in values] == [0, 1, 2] and all(1 <= value["x"] <= 9 for value in values), values
    last = [json.loads(line)["n"] for line in cli.text("consume", "f", "--tail", 2).splitlines()]
    assert last == [1, 2], "--tail counts across all partitions"
    assert len(cli.text("consume", "f", "-o", "-1").splitlines()) == 2, "a negative offset applies to each partition"
    create(cli, "steady", "-p", 1)
    busy = cli.start("produce", "steady", "--template", "{{i}}", "-n", 1_000_000, "--rate", 1000)
    wait_until("the first records have arrived", lambda: cli.text("consume", "steady", "-n", 1))
    tail = cli.start("consume", "steady", "--tail", 3, "--follow", "-n", 1500)
    numbers = [int(line) for line in tail.communicate(timeout=60)[0].split()]
    assert numbers == list(range(numbers[0], numbers[0] + 1500)), "no gap between existing and new records"
    assert busy.poll() is None
    busy.kill()
    busy.wait()
    lazy = cli.start("produce", "f", stdin=subprocess.PIPE)
    lazy.stdin.write(b"at once\nand the rest of this la")
    lazy.stdin.flush()
    wait_until(
        "a complete line is produced without waiting for the next one", lambda: "at once" in cli.text("consume", "f")
    )
    lazy.stdin.close()
    assert lazy.wait(60) == 0
    # The command exits silently when its output pipe is closed, and also exits on SIGINT.
    cli.run("produce", "f", "y" * 1000, "-n", 2000)
    for command in ("consume f", "consume f --format jsonl", "topics export f"):
        line = f"set -o pipefail; {BINARY} {command} | head -n 1"
        piped = subprocess.run(["bash", "-c", line], env=cli.environment, capture_output=True)
        assert piped.returncode == 0 and not piped.stderr and piped.stdout.count(b"\n") == 1, piped
    process = cli.start("consume", "f", "--follow", "-o", "start")
    process.stdout.read(10)
    process.send_signal(signal.SIGINT)
    process.stdout.read()
    assert process.wait(60) in (-signal.SIGINT, 130)


@also_on_kafka
def test_groups(cli):
    create(cli, "g", "-p", 4)
    cli.run("produce", "g", stdin=b"".join(b"%d\n" % n for n in range(1000)))
    first = cli.text("consume", "g", "-G", "readers", "-n", 100).split()
    rest = cli.text("consume", "g", "-G", "readers").split()
    assert len(first) == 100 and len(set(first) | set(rest)) == 1000, (len(first), len(rest))
    assert {row["group"]: row["state"] for row in cli.rows("groups", "list")}["readers"] == "Empty"
    lag = cli.rows("groups", "lag", "readers")
    assert len(lag) == 4 and all(row["lag"] == 0 for row in lag), lag
    assert cli.text("check", "lag", "readers", "--crit", 1).startswith("OK - ")
    cli.run("groups", "reset", "readers", "--to", "start", says="--execute")
    assert cli.text("consume", "g", "-G", "readers") == ""
    cli.run("groups", "reset", "readers", "--to", "start", "-y")
    lag = cli.rows("groups", "lag", "readers")
    cli.run("check", "lag", "readers", "--warn", 1000, status=1)
    assert sum(row["lag"] for row in lag) == 1000 and max(row["lag_seconds"] or 0 for row in lag) > 0, lag
    member = cli.start("consume", "g", "-G", "readers", "--follow")
    for _ in range(1000):
        member.stdout.readline()
    [described] = cli.rows("groups", "describe", "readers", "--members")
    assert len(described["partitions"]) == 4 and described["client"] == "tailwater", described
    cli.run("groups", "reset", "readers", "--to", "end", "-y", status=1, says="has members")
    cli.run("groups", "delete", "readers", "-y", status=1, says="NON_EMPTY_GROUP")
    member.send_signal(signal.SIGINT)
    member.communicate(timeout=60)
    assert member.returncode == -signal.SIGINT, member.returncode
    assert sum(row["lag"] for row in cli.rows("groups", "lag", "readers")) == 0, "every printed record is committed"
    cli.run("groups", "delete", "readers", "-y")
    assert "readers" not in cli.text("groups", "list")
    cli.run("groups", "describe", "readers", status=1, says="GROUP_ID_NOT_FOUND")


@also_on_kafka
def test_committed_only(cli):
    """Needs a broker with transactions."""
    create(cli, "tx", "-p", 1)
    script = """
import sys, confluent_kafka
p = confluent_kafka.Producer({"bootstrap.servers": sys.argv[1], "transactional.id": "t"})
p.init_transactions()
for end, value in ((p.commit_transaction, "kept"), (p.abort_transaction, "given up"), (p.commit_transaction, "kept too")):
    p.begin_transaction(); p.produce("tx", value); p.flush(); end()
"""
    subprocess.run([sys.executable, "-c", script, cli.address], check=True)
    wait_until("the markers are written", lambda: cli.text("consume", "tx").splitlines() == ["kept", "kept too"])
    assert cli.text("consume", "tx", "-o", "-2").splitlines() == ["kept", "kept too"], (
        "a negative offset counts records, not offsets"
    )
    both = cli.text("consume", "tx", "-X", "isolation.level=read_uncommitted").splitlines()
    assert both == ["kept", "given up", "kept too"], both

    cli.run("groups", "reset", "behind", "--topic", "tx", "--to", "end", "-y")
    leave_open = script.split("for end")[0] + 'p.begin_transaction(); p.produce("tx", "open"); p.flush()'
    subprocess.run([sys.executable, "-c", leave_open, cli.address], check=True)
    cli.run("produce", "tx", "after")
    [lag] = cli.rows("groups", "lag", "behind")
    assert lag["lag"] == 2 and lag["lag_seconds"] is not None, f"records behind an open transaction count: {lag}"
    hidden = f"open transactions hide the records of tx-0 from offset {lag['committed_offset']};"
    assert [row["lag"] for row in cli.rows("groups", "describe", "behind", says=hidden)] == [2]
    cli.run("check", "lag", "behind", "--crit", 1, status=2)
    assert [row["log_end_offset"] for row in cli.rows("topics", "describe", "tx")] == [lag["committed_offset"] + 2]
    cli.run("groups", "reset", "behind", "--topic", "tx", "--to", "end", "-y")
    assert [row["lag"] for row in cli.rows("groups", "lag", "behind")] == [0]

    # The command line would move an offset beyond the end back into the log.
    commit_ahead = """
import sys, confluent_kafka
c = confluent_kafka.Consumer({"bootstrap.servers": sys.argv[1], "group.id": "ahead"})
c.commit(offsets=[confluent_kafka.TopicPartition("tx", 0, 1000)], asynchronous=False)
"""
    subprocess.run([sys.executable, "-c", commit_ahead, cli.address], check=True)
    assert "beyond the end of 1 partition" in cli.text("check", "lag", "ahead", status=1)
    # Later tests list the open transactions, and this one would stay open for a minute.
    cli.run("transactions", "abort", "t", "-y")


@also_on_kafka
def test_export_import(cli, pytestconfig):
    """Export and import preserve records with arbitrary bytes."""
    count = pytestconfig.getoption("records") or 1_000_000
    create(cli, "from", "-p", 4, "-c", "compression.type=lz4")
    numbers = random.Random(7)

    def of_bytes():
        bytes_ = numbers.randbytes(numbers.randrange(40))
        kind = numbers.randrange(3)
        return None if kind == 0 else {"base64": base64.b64encode(bytes_).decode()} if kind == 1 else bytes_.hex()

    now = int(time.time() * 1000)
    with tempfile.TemporaryDirectory() as work:
        lines = Path(work) / "lines"
        with lines.open("w") as file:
            for number in range(count):
                header = [{"key": of_bytes() or "", "value": of_bytes()}] * (number % 3)
                record = {
                    "partition": number % 4,
                    "timestamp": now + number % 1000,
                    "key": of_bytes(),
                    "value": of_bytes(),
                    "headers": header,
                }
                file.write(json.dumps(record) + "\n")
        cli.run("produce", "from", "--input", "jsonl", "--file", lines)
        first, second = Path(work) / "first", Path(work) / "second"
        cli.run("topics", "export", "from", "-o", first)
        cli.run("topics", "import", first, "--topic", "to", says="--execute")
        assert "to" not in [row["topic"] for row in cli.rows("topics", "list")]
        cli.run("topics", "import", first, "--topic", "to", "--execute")
        cli.run("topics", "export", "to", "-o", second)
        same = subprocess.run(
            f'cmp <(sed \'s/"topic":"from"//\' {first} | sort) <(sed \'s/"topic":"to"//\' {second} | sort)',
            shell=True,
            executable="/bin/bash",
        )
        assert same.returncode == 0, "the imported records differ from the exported ones"
        with first.open() as exported:
            assert sum(1 for _ in exported) == count + 2, "the export has a header line and a trailer line"
        cut = Path(work) / "cut"
        cut.write_bytes(b"".join(first.read_bytes().splitlines(keepends=True)[:500]))
        cli.run("topics", "import", cut, "--topic", "cut", "-y", status=1, says="(?s)importing 499 records.*truncated")
        cli.run("topics", "export", "from", "-o", "/dev/full", status=1, says="No space")
        cut.write_bytes(cli.run("consume", "from", "-p", 0, "-n", 10, "--format", "jsonl"))
        cli.run("topics", "import", cut, "--topic", "some", "-y")
        assert len(cli.run("consume", "some", "-f", "%o ").split()) == 10
        cli.run("topics", "import", lines, status=1, says="not a topic export")
        cli.run("topics", "import", Path(work) / "none", status=1, says="No such file")


def test_import_fails_if_lines_follow_the_trailer(cli, work):
    create(cli, "short")
    cli.run("produce", "short", stdin=b"a\nb\n")
    exported = cli.run("topics", "export", "short")
    file = work / "export"

    file.write_bytes(exported + b"\n")
    cli.run("topics", "import", file, "--topic", "padded", "-y", says="imported 2 records")
    file.write_bytes(exported + exported)
    cli.run("topics", "import", file, "--topic", "joined", "-y", status=1, says="(?s)importing 2 records.*line 5")


def test_closed_standard_error_does_not_fail_a_command(cli):
    create(cli, "unheard")
    read_end, write_end = os.pipe()
    os.close(read_end)
    process = cli.start("produce", "unheard", "a value", stderr=write_end)
    os.close(write_end)

    process.communicate(timeout=60)
    assert process.returncode == 0


def test_export_writes_through_a_symbolic_link(cli, work):
    create(cli, "linked")
    target = work / "target"
    target.touch()
    link = work / "link"
    link.symlink_to(target)

    cli.run("topics", "export", "linked", "-o", link)
    assert link.is_symlink()
    assert target.read_bytes() == cli.run("topics", "export", "linked")


def trickle(address, client, topic, partition, seconds):
    """Sends one Produce v3 request byte by byte, spread over `seconds`."""
    text = lambda name: struct.pack(">h", len(name)) + name.encode()
    records = batch([b"y"], int(time.time() * 1000))
    body = (
        struct.pack(">hhii", -1, -1, 30_000, 1)
        + text(topic)
        + struct.pack(">iii", 1, partition, len(records))
        + records
    )
    frame = struct.pack(">hhi", 0, 3, 1) + text(client) + body
    with socket.create_connection(tuple(address.split(":")), 60) as peer:
        peer.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        peer.sendall(struct.pack(">i", len(frame)))
        for byte in frame:
            assert not select.select([peer], [], [], seconds / len(frame))[0], (
                "the broker responded to an incomplete request"
            )
            peer.sendall(bytes([byte]))
        assert peer.recv(4)


def test_operators(cli):
    """The admin API commands attribute a deliberately slow request to its client, partition, stage and shard."""
    create(cli, "light", "-p", 1)
    create(cli, "heavy", "-p", 4)
    cli.run("produce", "light", "x", "-n", 200, "--rate", 2000, "-X", "client.id=the light one")
    # Make the request slower than all earlier ones, regardless of machine load.
    seconds = 2 + 2 * cli.rows("top", "--by", "client", "--once")[0]["max_us"] / 1e6
    trickle(cli.address, "the heavy one", "heavy", 3, seconds)
    first = cli.rows("top", "--by", "client", "--once")[0]
    assert (first["client"], first["partition"], first["stage"]) == ("the heavy one", "heavy-3", "read"), first
    [slowest] = cli.rows("latency", "--slow", 1)
    assert (slowest["client"], slowest["stage"]) == ("the heavy one", "read"), slowest
    shards = cli.rows("top", "--once")
    assert len(shards) == 2 and max(shards, key=lambda row: row["p999_us"] or 0)["shard"] == slowest["shard"], shards
    worst = max(cli.rows("top", "--by", "partition", "--once"), key=lambda row: row["max_us"] or 0)
    assert worst["partition"] == "heavy-3", worst
    assert {"wal_write", "wal_fsync"} <= {row["stage"] for row in cli.rows("top", "--by", "stage", "--once")}
    stages = cli.rows("latency", "Produce", "p99", "--last", "1m", says="requests? in the last")
    assert 90 <= sum(stage["percent"] for stage in stages) <= 100, stages
    assert [row["stage"] for row in cli.rows("produce", "light", "z", "--explain")][-1] == "response_send"
    assert len(cli.rows("latency", "--probe", 50)) == 5
    idle = cli.start("produce", "light", "-X", "client.id=the idle one", stdin=subprocess.PIPE)
    wait_until("the idle producer is connected", lambda: "the idle one" in cli.text("connections"))
    idle.communicate(b"")
    steady = cli.start("produce", "light", "w" * 100, "-n", 100_000, "--rate", 500)
    of_light = lambda: next(row for row in cli.rows("partitions") if row["partition"] == "light-0")
    wait_until(
        "the partition's rate is reported",
        lambda: of_light()["records_per_s"] > 100 and of_light()["bytes_in_per_s"] > 10_000,
    )
    wait_until(
        "the client's rate is reported",
        lambda: any(row["requests_per_s"] for row in cli.rows("top", "--by", "client", "--once")),
    )
    steady.kill()
    steady.wait()
    with tempfile.TemporaryDirectory() as work:
        cli.run("bundle", "-o", f"{work}/b", says="no records or secrets")
        bundle = json.loads(Path(f"{work}/b").read_text())
        assert "heavy" in bundle["cluster"]["topics"] and '"missing":' not in json.dumps(bundle), bundle
    assert cli.text("check", "ready") == "OK - ready\n"
    cli.run("check", "lag", status=3)
    cli.run("latency", "Nothing", status=2)
    cli.run("top", "--format", "json", status=2)
    cli.run("check", "latency", "p50", "--crit", "0.001", status=2)
    cli.run("check", "latency", "p50", "--warn", "0.001", "--crit", "100000", status=1)
    with_silent_node = ["--admin", cli.environment["TAILWATER_ADMIN_URL"] + ",127.0.0.1:1"]
    assert "partial data: 127.0.0.1:1" in cli.text("check", "latency", *with_silent_node, status=3)
    cli.run("check", "latency", "p50", "--crit", "0.001", *with_silent_node, status=2)
    cli.run("check", "ready", "--admin", "127.0.0.1:1", status=3)
    # The Kafka port does not speak HTTP.
    assert re.fullmatch(r"UNKNOWN - \S.+\n", cli.text("check", "ready", "--admin", cli.address, status=3))


def test_playground(cli):
    """--playground generates demo data in a temporary directory that is removed at shutdown."""
    admin, where = (free_address() for _ in range(2))
    process = cli.start("serve", "--playground", "--listen", where, "--admin", admin, "--shards", 1)
    banner = b"".join(iter(process.stdout.readline, b"  tailwater top\n")).decode()
    data = re.search(r"data +(\S+)", banner)[1]
    assert f"export TAILWATER_BOOTSTRAP={where}\n" in banner, banner

    # A second playground fails on the same port, and reports only that.
    second = cli.start("serve", "--playground", "--listen", where, "--admin", free_address(), "--shards", 1)
    _, errors = second.communicate(timeout=60)
    assert b"cannot listen" in errors and b"cannot delete" not in errors, errors

    wait_until("the demo topic has records", lambda: cli.start("consume", "orders", "-b", where).wait() == 0)
    orders = cli.text("consume", "orders", "-n", 2, "--follow", "--jq", ".value.price > 0", "-b", where)
    assert orders == "true\ntrue\n" and Path(data).is_dir(), (orders, data)
    process.send_signal(signal.SIGTERM)
    process.communicate(timeout=60)
    assert process.returncode == 0 and not Path(data).exists(), data


def test_unoptimized(cli):
    """The banner, the JSON log and every latency report warn if and only if the broker's metrics say it is unoptimized."""
    admin, where, console = (free_address() for _ in range(3))
    flags = ["--listen", where, "--admin", admin, "--services", "console", "--console", console]
    process = cli.start("serve", "--in-memory", "--log-format", "json", *flags)
    try:
        banner = "".join(itertools.takewhile(lambda line: "recovered" not in line, map(bytes.decode, process.stdout)))
        warns = re.search(r'tailwater_info.*optimized="(true|false)"', get(f"http://{admin}/metrics"))[1] == "false"
        assert ("unoptimized build" in banner) == warns, banner
        assert ("unoptimized build" in get(f"http://{console}/latency")) == warns
        wait_until("the overview has a sample", lambda: ("unoptimized build" in get(f"http://{console}/")) == warns)
        cli.run("topics", "create", "timed", "-b", where)
        for line, subjects in [
            (f"produce timed x --explain -b {where} --admin {admin}", ["the broker"]),
            (f"latency --admin {admin}", ["the broker"]),
            (f"connections --admin {admin}", ["the broker"]),
            (f"latency --slow --admin {admin}", ["the broker"]),
            (f"top --once --admin {admin}", ["the broker"]),
            (f"check latency --crit 1000000 --admin {admin}", ["the broker"]),
            (f"latency --probe 1 -b {where}", ["this client", "broker 1"]),
            (f"bench latency --warm-up 0s -d 100ms --rate 100 -b {where}", ["this client", "broker 1"]),
        ]:
            out, err = cli.start(*line.split(), "--format", "json").communicate(timeout=300)
            warned = re.findall("warning: (.*) is an unoptimized build.*cargo build --release", err.decode())
            assert warned == (subjects if warns else []) and json.loads(out), (line, out, err)
    finally:
        process.terminate()
        _, log = process.communicate(timeout=60)
    assert any("unoptimized build" in json.loads(line)["message"] for line in log.splitlines()) == warns, log


@only_on_kafka
def test_unknown_build(cli):
    """A broker that does not report its build gets no warning, whatever the client's build is."""
    out, err = cli.start("latency", "--probe", 1).communicate(timeout=300)
    assert out and b"broker" not in err, err


def test_connection_errors(cli):
    """Errors name every bootstrap server. A listener that never responds looks like a node that has not joined."""
    cli.run(
        "info", "-b", "127.0.0.1:1,127.0.0.1:2", status=3, says=r"127.0.0.1:1: .*127.0.0.1:2: .*\n.*tailwater serve"
    )
    with socket.create_server(("127.0.0.1", 0)) as listener:
        silent = f"127.0.0.1:{listener.getsockname()[1]}"
        short = ["-X", "request.timeout.ms=200", "-X", "socket.connection.setup.timeout.ms=200"]
        for more in (["-b", silent], ["-b", f"{silent},127.0.0.1:1"], ["-b", silent, "-X", "security.protocol=SSL"]):
            cli.run("info", *short, *more, status=3, says=f"{silent}.*timed out.*\n.*once it has joined")
    # A label of 64 characters is too long for DNS, so the lookup fails without a query.
    cli.run("info", "-b", "a" * 64 + ".invalid:9092", status=3, says="check the host name")

    # The broker's listener uses neither TLS nor SASL, and is not the admin API.
    cli.run("info", "-X", "security.protocol=SSL", status=1, says="if the listener does not use TLS")
    sasl = ["security.protocol=SASL_PLAINTEXT", "sasl.mechanism=PLAIN", "sasl.username=a", "sasl.password=b"]
    flags = [f"-X{pair}" for pair in sasl]
    cli.run("info", *flags, status=1, says="does not use SASL.*\n.*security.protocol=PLAINTEXT")
    cli.run("latency", "--admin", cli.address, status=3, says="differs from its Kafka listener")
    cli.run("latency", "--admin", "127.0.0.1:1", status=3, says="enable it with")


@also_on_kafka
def test_client_side(cli):
    """Tests client-side features: error exits, profiles, terminal output, the shell and completion."""
    cli.run("info", "-b", "127.0.0.1:1", status=3, says="cannot connect to broker.*\n.*tailwater serve")
    cli.run("info", "-b", "a b", status=2, says="invalid address")
    cli.run("topics", "nothing", status=2)
    cli.run("users", "add", "bob", stdin=b"", status=2, says="must not be empty.*--password")
    assert "partition: partition number" in cli.text("topics", "describe", "t", "--format", "help", "-b", "127.0.0.1:1")
    cli.run("profile", "add", "here", "-b", cli.address, "-X", "client.id=me")
    cli.run("profile", "use", "none", status=2)
    cli.environment["TAILWATER_BOOTSTRAP"] = "127.0.0.1:1"
    cli.run("info", status=3)
    assert cli.rows("info", "--profile", "here"), "--profile takes precedence over TAILWATER_BOOTSTRAP"
    cli.run("top", "--once", "--admin", "127.0.0.1:1", status=3, says="cannot reach the admin API")
    del cli.environment["TAILWATER_BOOTSTRAP"]
    assert cli.rows("profile", "list")[0]["active"] and cli.rows("info")
    cli.environment["TAILWATER_BOOTSTRAP"] = cli.address
    assert cli.rows("profile", "show") == cli.rows("profile", "show", "here") == cli.rows("profile", "list")
    assert cli.rows("profile", "remove", "here") == [{"name": "here", "changed": True}]
    assert [cli.rows("topics", "create", "told", "--if-not-exists")[0]["changed"] for _ in range(2)] == [True, False]
    assert cli.rows("check", "disk")[0]["state"] == "OK"
    terminal, screen = pty.openpty()
    termios.tcsetwinsize(screen, (24, 40))
    assert cli.start("info", stdout=screen).wait(60) == 0
    narrow = os.read(terminal, 4096).decode().splitlines()
    assert narrow[0].split() == ["broker", "1"] and max(map(len, narrow)) <= 40, narrow
    typed = b"topics create typed\ntopics 'list\nnonsense\nproduce typed 'two words'\nconsume typed\nexit\n"
    assert cli.run("shell", stdin=typed, says="unrecognized.*nonsense") == b"two words\n"
    # On a terminal, input typed while a command is running is processed afterwards.
    terminal, screen = pty.openpty()
    os.write(terminal, b"topics create ahead\rproduce ahead typed\rexit\r")
    assert cli.start("shell", stdin=screen, stdout=screen, stderr=screen).wait(60) == 0
    assert cli.text("consume", "ahead") == "typed\n"
    assert "tailwater" in cli.text("completions", "bash")
    create(cli, "completed")
    environment = {
        **cli.environment,
        "COMPLETE": "bash",
        "_CLAP_COMPLETE_INDEX": "2",
        "_CLAP_IFS": "\n",
        "_CLAP_COMPLETE_COMP_TYPE": "9",
    }
    words = [BINARY, "--", "tailwater", "consume", "compl"]
    assert subprocess.run(words, env=environment, capture_output=True, text=True).stdout.split() == ["completed"]


def test_untrusted_text(cli):
    """Names and records from other clients reach terminals escaped, pipes unchanged, and completion not at all."""
    create(cli, "untrusted")
    value = "a\x1b]0;title\x07\x9b2J\u202e".encode()
    cli.run("produce", "untrusted", stdin=value + b"\n")
    assert cli.run("consume", "untrusted") == value + b"\n"
    for group in ("x$(touch${IFS}y)", "x\x0bz", "x*", "x\x1b[2J\x9b", "x.plain"):
        cli.run("consume", "untrusted", "-G", group)
    environment = {**cli.environment, "COMPLETE": "bash", "_CLAP_COMPLETE_INDEX": "3", "_CLAP_IFS": "\n"}
    offered = subprocess.run(
        [BINARY, "--", "tailwater", "groups", "describe", "x"], env=environment, capture_output=True, text=True
    ).stdout
    assert offered == "x.plain", offered
    consume = ["consume", "untrusted"]
    commands = [consume, [*consume, "-f", "%s"], [*consume, "--format", "jsonl"], ["topics", "export", "untrusted"]]
    for words in [*commands, ["groups", "list", "--format", "json"], ["groups", "describe", "y\x1b[2J"]]:
        terminal, screen = pty.openpty()
        cli.start(*words, stdout=screen, stderr=screen).wait(60)
        os.write(screen, b"<end>")
        shown = b""
        while not shown.endswith(b"<end>"):
            shown += os.read(terminal, 4096)
        assert b"2J" in shown and not re.search("[\x07\x1b\x9b\u202e]", shown.decode()), (words, shown)
