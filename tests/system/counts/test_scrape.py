"""Prints the size and the time of a scrape of /metrics with 10,000 partitions."""

import re
import time

from system.harness.cluster import TwoShardBroker
from system.harness.web import get


def test_scrape_of_ten_thousand_partitions(deploy):
    with deploy("scraped", TwoShardBroker) as broker:
        cli = broker.configure({"offsets.topic.num.partitions": 3}).start().cli
        for number in range(10):
            topic = f"t{number}"
            cli.run("topics", "create", topic, "-p", 1000)
            cli.run("produce", topic, "-f", "%k %v", stdin="".join(f"{key} x\n" for key in range(5000)).encode())
            cli.run("groups", "reset", "g", "--topic", topic, "--to", "start", "--execute")

        for _ in range(5):
            began = time.monotonic()
            text = get(f"http://{broker.node.admin}/metrics")
            took_s = time.monotonic() - began
            assert "tailwater_partitions 10003\n" in text

            unknown = re.search(r"(?m)^tailwater_consumer_lag_unknown (.*)", text)
            print(
                f"{len(text.splitlines())} lines, {len(text)} bytes, {took_s * 1000:.0f} ms, unknown lags: {unknown and unknown[1]}"
            )
            # Outlast the caches of the page and of the lag.
            time.sleep(min(10, 1 + 10 * took_s))
