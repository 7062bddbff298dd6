"""All gateways in one process: a record that is written through any protocol is read through every other."""

import itertools

import pytest

from system.gateways.protocols import (
    GATEWAYS,
    TOPIC,
    amqp_queue,
    amqp_stream,
    graphql,
    grpc,
    kafka,
    mqtt,
    redis_channel,
    redis_stream,
)
from system.harness.services import ServicesProcess
from system.harness.web import authority, local_url, request


@pytest.mark.brokers("standalone", "cluster", "kafka")
def test_each_protocol_reads_what_each_has_written(broker, cleanup):
    broker.topic(name=TOPIC)
    services = ServicesProcess(broker, ["console", *GATEWAYS]).start()
    cleanup.callback(services.kill)
    assert ("the broker applies ACLs to this host" in services.log.read_text()) != broker.is_tailwater
    protocols = {
        it.__name__: it(services, cleanup)
        for it in (kafka, mqtt, amqp_stream, amqp_queue, redis_channel, redis_stream, grpc, graphql)
    }
    written = []
    for name, (write, _) in protocols.items():
        for value in (b"", '{ "é": 1.0 }'.encode(), bytes(range(256)) * 40):
            written.append((f"from/{name}".encode(), value))
            write(*written[-1])
    # The first reader waits for the markers of MQTT's transactions.
    for name in sorted(protocols, key=lambda it: it != "mqtt"):
        assert list(itertools.islice(protocols[name][1], len(written))) == written, name

    page = request("GET", services.urls["console"] + "/gateways").body.decode()
    assert "&lt;b&gt;thermostat" in page and "missing" not in page
    assert all(authority(services.urls[name]) in page for name in GATEWAYS)
    absent = local_url()
    console = ServicesProcess(broker, ["console"], "--console-gateways", f"{services.urls['mqtt']},{absent}").start()
    page = broker.wait(
        "the console responds",
        lambda: request("GET", console.urls["console"] + "/gateways?search=thermo").body.decode(),
    )
    assert "thermostat" in page and f"The clients of {authority(absent)} are missing" in page
