#!/usr/bin/env python3
"""Sends the same requests, for every advertised API and version, to Apache Kafka and to Tailwater.

  tests/clients/differential [--kafka HOST:PORT] [--ours HOST:PORT | --cluster] [--section NAME] [--verbose]

Starts each broker whose address is not given (Kafka from the Maven jars) on a fresh directory. The comparison skips
only the fields in diff/masks.txt, never an error code. Intended differences are listed with their reasons in
diff/differences.txt. As a self-check, the run fails unless an injected wrong error code is detected.
With --cluster, Tailwater is a cluster of three nodes, as diff/cluster.py describes.

Both brokers enforce ACLs, and the requests come from a super user; tests/clients/authorization covers other users. Prints
the result matrix, then 'N passed, N failed'.
"""
import argparse
import sys
import tempfile
from pathlib import Path

HERE = Path(__file__).resolve().parent
sys.path[:0] = [str(HERE / "diff"), str(HERE / "python")]
import brokers  # noqa: E402
import cases  # noqa: E402
import cluster  # noqa: E402
import compare  # noqa: E402
import protocol  # noqa: E402


def main():
    arguments = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    arguments.add_argument("--kafka")
    arguments.add_argument("--ours")
    arguments.add_argument("--cluster", action="store_true", help="start three Tailwater nodes")
    arguments.add_argument("--section", choices=compare.SECTIONS, help="run only this section's cases")
    arguments.add_argument("--verbose", action="store_true")
    given = arguments.parse_args()
    apis = protocol.definitions()
    started = []
    with tempfile.TemporaryDirectory() as work:
        try:
            addresses = {"kafka": given.kafka, "ours": given.ours}
            if given.cluster:
                addresses["ours"] = cluster.start(work, apis, started)
            for name, start in (("kafka", brokers.start_kafka), ("ours", brokers.start_ours)):
                if not addresses[name]:
                    process, addresses[name], _ = brokers.start_with_acls(start, work)
                    started.append(process)
            kafka = compare.Broker("Kafka", addresses["kafka"], apis)
            ours = (cluster.ClusterBroker if given.cluster else compare.Broker)("ours", addresses["ours"], apis)
            for broker in (kafka, ours):
                compare.wait_until_ready(broker)
            total = compare.run(kafka, ours, apis, given.verbose, given.section)
            detected = injected_error_is_detected(kafka, ours, apis)
        finally:
            for process in started:
                process.kill()
                process.wait()
    print("self-check: an injected wrong error code was " + ("detected" if detected else "NOT DETECTED"))
    print(f"{total['same']} same, {total['explained']} intended differences, {total['different']} unexplained differences")
    failed = total["different"] + (not detected)
    print(f"{total['same'] + total['explained'] + detected} passed, {failed} failed")
    sys.exit(1 if failed else 0)


def injected_error_is_detected(kafka, ours, apis):
    case = next(c for c in cases.CASES[2] if c.name == "latest")
    answers = [b.outcome(2, 5, case) for b in (kafka, ours)]
    comparator = compare.Comparator()
    clean, _ = comparator.compare("ListOffsets", case.name, *answers)
    injected, _ = comparator.compare("ListOffsets", case.name, answers[0], compare.with_wrong_error_code(answers[1]))
    return not clean and any("error_code" in line for line in injected)


if __name__ == "__main__":
    main()
