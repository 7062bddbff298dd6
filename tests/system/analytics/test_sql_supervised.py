"""SQL and jobs in the services process of a `serve --secure` broker."""

import json
from pathlib import Path

from confluent_kafka import Producer

from system.harness.services import SupervisedServices
from system.harness.web import authority, local_url, request


def test_query_process_reaches_broker_and_registry_over_tls(unstarted_broker):
    broker = unstarted_broker.enable_secure_mode()
    broker.environment["KEYSTORE_PASSWORD"] = "only for the broker"
    services = SupervisedServices(
        broker, ["registry", "analytics"], "--analytics-postgres", authority(local_url())
    ).start()
    registry, analytics = services.urls.values()
    alice = broker.user("alice", "topic:orders=all")
    broker.cli.run("topics", "create", "orders", *broker.admin_flags)
    schema = {"type": "record", "name": "Order", "fields": [{"name": "amount", "type": "long"}]}
    registered = request(
        "POST", f"{registry}/subjects/orders-value/versions", {"schema": json.dumps(schema)}, user=alice, ca=broker.ca
    ).ok()
    configs = dict(line.split("=", 1) for line in broker.properties(alice).read_text().splitlines())
    producer = Producer({"bootstrap.servers": broker.bootstrap, "log_level": 0, **configs})
    # Avro's zigzag encoding of 21 is 42.
    producer.produce("orders", b"\0" + registered["id"].to_bytes(4, "big") + bytes([42]))
    assert producer.flush(60) == 0
    result = request(
        "POST", f"{analytics}/v1/query", {"sql": "SELECT amount, current_user FROM orders"}, user=alice, ca=broker.ca
    ).ok()
    assert result["rows"] == [[21, "alice"]]
    assert b"only for the broker" not in Path(f"/proc/{services.pid()}/environ").read_bytes()
    # Jobs need no setup either.
    sink = {
        "name": "lake",
        "topic": "orders",
        "sink": {"parquet": str(broker.work / "lake"), "commit_interval_ms": 100},
    }
    request(
        "POST",
        f"{analytics}/v1/sinks",
        sink,
        user=broker.user("operator", "cluster=all", "topic:orders=read"),
        ca=broker.ca,
    ).ok(201)
    broker.wait("the sink has written a file", lambda: list(broker.work.glob("lake/*.parquet")))
