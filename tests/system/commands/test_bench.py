"""The settings, baselines, rate search and retries of `bench`. test_interactive.py has its profiles and its errors."""

import contextlib
import json
import re

import pytest

from system.commands.marks import also_on_kafka_if_slow
from system.harness.cluster import StableCluster
from system.harness.waiting import wait_until

BRIEF = ["--warm-up", "100ms", "--duration", "300ms"]


@contextlib.contextmanager
def started_bench(cli, *words):
    """Yields a running `bench` and its topic."""
    with cli.start("bench", "--warm-up", "0s", "--format", "json", *words) as process:
        try:
            topics = (re.search(r"tailwater-bench-\w+", line.decode()) for line in process.stderr)
            yield process, next(found for found in topics if found)[0]
        finally:
            process.kill()


def scale_latencies(file, factor):
    saved = json.loads(file.read_text())
    for metric in saved["metrics"]:
        if metric["name"].endswith("_us"):
            metric["slices"] = [value * factor for value in metric["slices"]]
    file.write_text(json.dumps(saved))


@also_on_kafka_if_slow
def test_client_and_topic_settings(cli, work):
    log = work / "latency.hlog"
    settings = ["--compression", "lz4", "--linger", "20ms", "--batch-size", "8KiB", "--burst", 5, "--consumers", 2]
    produced, consumed = cli.rows("bench", *BRIEF, "--rate", 1000, *settings, "--hdr-log", log)
    assert (produced["records"], consumed["records"]) == (300, 600)
    assert len(re.findall(r"(?m)^[\d.,]+,HISTF", log.read_text())) == 10
    assert len(re.findall(r"(?m)^Tag=end-to-end,[\d.,]+,HISTF", log.read_text())) == 10

    # A batch of two records exceeds the topic's limit.
    limited = ["--rate", "max", "--size", 1000, "-c", "max.message.bytes=2000"]
    cli.run("bench", *BRIEF, *limited, "--batch-size", "4KiB", status=1, says="MESSAGE_TOO_LARGE")
    cli.run("bench", *BRIEF, *limited, "--batch-size", "4KiB", "--acks", 0, status=1, says="may have been lost")
    cli.run("bench", *BRIEF, *limited, "--batch-size", "1KiB")


def test_baseline(cli, work):
    file = work / "before.json"
    cli.run("bench", "end-to-end", *BRIEF, "--rate", 1000, "--save", file)
    [broker] = json.loads(file.read_text())["brokers"]
    assert broker["settings"]["node.id"] == str(broker["id"]), broker

    cli.run("bench", "--baseline", file, "--size", 10, status=2, says="another workload: --size was 1024 and is 10")
    cli.run("bench", "--baseline", __file__, status=2, says="is not a baseline")

    # No machine is a million times faster in one run than in the next.
    scale_latencies(file, 1e-6)
    says = "write.caching was unset and is true(?s:.*)worse than the baseline: .*end-to-end p99_us"
    rows = cli.rows("bench", "--baseline", file, "-c", "write.caching=true", status=4, says=says)
    assert [row["baseline"][-1]["verdict"] for row in rows] == ["worse", "worse"], rows


@pytest.mark.slow
def test_max_p99_finds_the_rate_of_a_capped_disk(own_broker):
    """Records of 256 KiB fill 16 MiB/s at 64 per second."""
    cli = own_broker.start("--disk-bandwidth", "16MiB").cli
    # A new broker spends its first seconds of bandwidth on its WAL.
    cli.run("bench", "--duration", "5s")
    words = ["--size", "256KiB", "--rate", 10, "--warm-up", "500ms", "--duration", "2s"]
    [row] = cli.rows("bench", *words, "--max-p99", "300ms", says="highest rate with a p99 of at most 300ms")
    assert 10 <= row["rate"] <= 100 and row["p99_us"] <= 300_000, row
    [broker] = row["brokers"]
    assert broker["settings"]["disk-bandwidth"] == "16MiB" and broker["cpus"] > 0 and broker["p99_stages_us"], broker
    cli.run("bench", *words, "--max-p99", "1us", status=1, says="no rate meets")


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["move", "kill"])
def test_every_record_survives_a_leader_change(deploy, fault):
    with deploy(f"bench-{fault}", StableCluster) as cluster:
        cluster.start()
        with started_bench(cluster.cli, "end-to-end", "-r", 3, "--rate", 200, "-d", "15s") as (bench, topic):
            first_records = lambda: cluster.cli.start("consume", topic, "-n", 2, "-f", "%o").communicate()[0]
            wait_until("the load has started", first_records)
            leader = cluster.leader(topic, 0)
            if fault == "move":
                cluster.move_leader(topic, 0, cluster.others(leader)[0])
            else:
                leader.kill()

            out, err = bench.communicate(timeout=120)
            assert bench.returncode == 0 and b"retries after these errors" in err, err
            produced, consumed = json.loads(out)
            assert produced["records"] == 3000 and consumed["records"] >= 3000, out
