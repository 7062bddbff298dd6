"""The metrics that clients push (KIP-714)."""

import subprocess
import uuid

from system.harness.installation import CLASSPATH, JAVA

METRIC = "client_metric"


def test_selected_clients_report_their_metrics(broker, cleanup):
    broker.cli.run(
        "configs",
        "set",
        "--client-metrics",
        "all",
        "metrics=org.apache.kafka.producer.",
        "interval.ms=200",
        "match=client_id=shop|producer-1",
    )
    topic, producers = broker.topic(), [broker.producer({"client.id": name}) for name in ("other", "shop")]
    java = cleanup.enter_context(
        subprocess.Popen(
            [*JAVA, "-cp", CLASSPATH, "Sequence", broker.bootstrap, topic, "1", "java"], stdout=subprocess.DEVNULL
        )
    )
    cleanup.callback(java.kill)

    def have_reported():
        for producer in producers:
            producer.produce(topic, "value")
            producer.flush()
        return all(broker.node.metric(METRIC, client_id=name) > 0 for name in ("shop", "producer-1"))

    broker.wait("both clients have reported", have_reported)
    assert broker.node.metric(METRIC, client_id="other") == 0


def test_bad_reports_are_rejected(broker):
    valid = broker.node.call(71, 0, {})
    for change, code in [
        ({}, 0),
        ({"client_instance_id": uuid.UUID(int=0)}, 42),
        ({"subscription_id": valid["subscription_id"] ^ 1}, 117),
        ({"compression_type": 9}, 76),
        ({"metrics": bytes(valid["telemetry_max_bytes"] + 1)}, 118),
        ({"metrics": b"\x0a\x7f"}, 87),
    ]:
        assert broker.node.call(72, 0, {**valid, **change})["error_code"] == code, list(change)
