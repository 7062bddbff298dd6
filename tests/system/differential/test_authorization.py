#!/usr/bin/env python3
"""Sends every API and version to Apache Kafka and to Tailwater, as a user without ACLs and as a user with the
minimum ACLs. The responses must be the same.

  tests/clients/authorization [--verbose]

Intended differences are listed in diff/differences.txt. The last line of output is 'N passed, N failed'.
"""
import sys
import tempfile
from pathlib import Path

HERE = Path(__file__).resolve().parent
sys.path[:0] = [str(HERE / "diff"), str(HERE / "python")]
import brokers  # noqa: E402
import compare  # noqa: E402
import protocol  # noqa: E402
import authorization  # noqa: E402


def main():
    apis = protocol.definitions()
    started, superusers, sasl_addresses = [], [], []
    with tempfile.TemporaryDirectory() as work:
        try:
            for name, start in (("Kafka", brokers.start_kafka), ("ours", brokers.start_ours)):
                process, address, where = brokers.start_with_acls(start, work)
                started.append(process)
                sasl_addresses.append(where)
                superusers.append(compare.Broker(name, address, apis))
            for superuser in superusers:
                compare.wait_until_ready(superuser)
            total = authorization.run(superusers, sasl_addresses, "--verbose" in sys.argv)
            theirs, ours = map(authorization.tokens, superusers, sasl_addresses)
            for request, response in theirs.items():
                total["same" if ours[request] == response else "different"] += 1
                if ours[request] != response:
                    print(f"  {request}: (error code, token count) is {ours[request]}, Kafka returned {response}")
            for superuser, address in zip(superusers, sasl_addresses):
                is_throttled = authorization.throttled(superuser, address)
                print(f"{superuser.name}: the request_percentage quota is {'enforced' if is_throttled else 'NOT ENFORCED'}")
                total["same" if is_throttled else "different"] += 1
        finally:
            for process in started:
                process.kill()
                process.wait()
    print(f"{total['same'] + total['explained']} passed, {total['different']} failed")
    sys.exit(1 if total["different"] else 0)


if __name__ == "__main__":
    main()
