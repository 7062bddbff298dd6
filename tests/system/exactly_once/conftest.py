#!/usr/bin/env python3
"""Tests exactly-once applications built on Kafka's own libraries, while killing them and the broker.

  tests/clients/transactions [--only NAME] [--records N] [--kills N]    default: 1,000,000 records, 10 kills

Runs a topic copy by a consumer group, a Kafka Streams word count and a Kafka Connect source connector, and compares
each output with the input (real source code). Then inspects transactions and the transaction log with Kafka's tools.
Uses the binary of tests/broker-bin and the clients installed by `tests/clients/run install`. The last
line of output is 'N passed, N failed'.
"""
import argparse
import os
import subprocess
import sys
import tempfile
import time
import traceback
from pathlib import Path

HERE = Path(__file__).resolve().parent
PYTHON = Path(os.environ.get("CLIENTS_DIR") or Path.home() / ".cache" / "tailwater-clients") / "python/venv"
if Path(sys.prefix) != PYTHON:
    os.execv(PYTHON / "bin/python", [str(PYTHON / "bin/python"), *sys.argv])
sys.path[:0] = [str(HERE / each) for each in ("exactly_once", "groups", "python")]
import brokers  # noqa: E402
import inspecting  # noqa: E402
import moving  # noqa: E402
from place import TestEnv  # noqa: E402
from world import TestBroker  # noqa: E402


def source_text(count):
    """Returns the first `count` lines of the dependencies' source code, repeating it if it is too short."""
    home = Path(os.environ.get("CARGO_HOME") or Path.home() / ".cargo")
    files = sorted((home / "registry" / "src").rglob("*.rs"))
    assert files, "no sources in the cargo registry; build the project first"
    lines = []
    while len(lines) < count:
        for file in files:
            lines += file.read_text("utf-8", "ignore").replace("\r", "").split("\n")
            if len(lines) >= count:
                break
    return lines[:count]


def main():
    arguments = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    arguments.add_argument("--only", default="")
    arguments.add_argument("--records", type=int, default=1_000_000)
    arguments.add_argument("--kills", type=int, default=10)
    given = arguments.parse_args()
    lines = source_text(given.records)
    cases = {
        "a copy by a classic group": lambda place: moving.copy(place, lines, given.kills, "classic"),
        "a copy by a consumer group": lambda place: moving.copy(place, lines, given.kills, "consumer"),
        "Kafka Streams counts words": lambda place: moving.count_words(place, lines, given.kills),
        "Kafka Connect reads a file": lambda place: moving.connect(place, lines, given.kills),
        "kafka-transactions": inspecting.tools,
        "DumpLogSegments": inspecting.dump,
    }
    passed = failed = 0
    with tempfile.TemporaryDirectory() as work:
        classes = Path(work) / "classes"
        sources = [HERE / "java" / name for name in ("Copy.java", "Words.java")]
        subprocess.run(["javac", "-nowarn", "-cp", brokers.jars(), "-d", classes, *sources], check=True, capture_output=True)
        for number, (name, case) in enumerate(cases.items()):
            if given.only not in name:
                continue
            began = time.monotonic()
            place = TestEnv(TestBroker(Path(work) / str(number), 6000), classes)
            try:
                output = case(place)
                passed += 1
                print(f"PASS {name}: {output}, {time.monotonic() - began:.1f} s", flush=True)
            except (AssertionError, subprocess.SubprocessError, TimeoutError) as error:
                failed += 1
                traceback.print_exc()
                print(f"FAIL {name}: {error}\n{place.log_tails()}", flush=True)
            finally:
                place.close()
    print(f"{passed} passed, {failed} failed")
    return failed > 0


if __name__ == "__main__":
    sys.exit(main())
