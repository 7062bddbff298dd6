"""Checks that Tailwater knows every broker, topic and group key that Kafka's jars define."""

import subprocess

import pytest

from system.differential import cases, compare
from system.differential.streams_groups import set_config
from system.harness.cluster import TwoShardBroker
from system.harness.installation import CLASSPATH, JAVA

pytestmark = pytest.mark.kafka

# The resource type and a resource name for each kind of key.
RESOURCES = {"broker": (4, ""), "topic": (2, "keys"), "group": (32, "keys")}
# Kafka's own tests use this key to go below the minimum of segment.bytes.
ONLY_FOR_KAFKAS_TESTS = {"topic internal.segment.bytes"}


def is_known(broker, key):
    """Returns whether an attempt to set the key, `KIND NAME`, gets past the lookup of its name."""
    kind, name = key.split()
    response = broker.call(44, 1, set_config(*RESOURCES[kind], name, "1"))
    return "unknown" not in (response["responses"][0]["error_message"] or "").lower()


def test_every_key_of_kafka_is_known(deploy):
    listing = subprocess.run([*JAVA, "-cp", CLASSPATH, "ConfigKeys"], check=True, capture_output=True, text=True)
    keys = set(listing.stdout.splitlines()) - ONLY_FOR_KAFKAS_TESTS
    assert {key.split()[0] for key in keys} == set(RESOURCES)
    invented = {f"{kind} no.such.key" for kind in RESOURCES}

    with deploy("tailwater", TwoShardBroker) as tailwater:
        broker = compare.Broker("Tailwater", tailwater.start().bootstrap)
        compare.wait_until_ready(broker)
        cases.create_topic(broker, "keys", 1)
        assert {key for key in keys | invented if not is_known(broker, key)} == invented
