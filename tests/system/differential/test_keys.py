"""Checks that Tailwater knows every broker, topic and group key that Kafka's jars define."""

import subprocess

import pytest

from system.differential import cases, compare
from system.differential.streams_groups import set_config
from system.harness.cli import BINARY
from system.harness.cluster import TwoShardBroker
from system.harness.installation import CLASSPATH, JAVA

pytestmark = pytest.mark.kafka

RESOURCE_TYPES = {"topic": 2, "group": 32}
# Kafka's own tests use this key to go below the minimum of segment.bytes.
ONLY_FOR_KAFKAS_TESTS = {"internal.segment.bytes"}
# This key shows that the check can fail. It sorts after all of Kafka's keys.
INVENTED = "zz.no.such.key"


def kafka_keys(kind):
    listing = subprocess.run([*JAVA, "-cp", CLASSPATH, "ConfigKeys"], check=True, capture_output=True, text=True)
    rows = [line.split() for line in listing.stdout.splitlines()]
    names = {name for row_kind, name in rows if row_kind == kind}
    assert names
    return sorted(names - ONLY_FOR_KAFKAS_TESTS)


def test_every_broker_key_is_known(tmp_path):
    """Startup reports the first unknown key before it checks any value."""
    config = tmp_path / "server.properties"
    config.write_text("".join(f"{name}=1\n" for name in [*kafka_keys("broker"), INVENTED]))

    startup = subprocess.run([BINARY, "serve", "--config", config], timeout=60, capture_output=True, text=True)
    assert f"unknown key `{INVENTED}`" in startup.stderr


@pytest.mark.parametrize("kind", RESOURCE_TYPES)
def test_every_key_of_a_resource_is_known(deploy, kind):
    with deploy("tailwater", TwoShardBroker) as tailwater:
        broker = compare.Broker("Tailwater", tailwater.start().bootstrap)
        compare.wait_until_ready(broker)
        cases.create_topic(broker, "keys", 1)

        def is_unknown(name):
            response = broker.call(44, 1, set_config(RESOURCE_TYPES[kind], "keys", name, "1"))
            return "unknown" in (response["responses"][0]["error_message"] or "").lower()

        assert [name for name in [*kafka_keys(kind), INVENTED] if is_unknown(name)] == [INVENTED]
