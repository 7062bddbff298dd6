"""Uses the settings of perf/openmessaging with Kafka's Java clients. The benchmark itself is in no package registry."""

from pathlib import Path

import pytest

from system import ROOT
from system.clients.target import Target
from system.harness.installation import JARS, JAVA
from system.harness.kafka import Kafka

DRIVERS = ROOT / "perf/openmessaging"


@pytest.fixture(scope="module")
def broker(unstarted_broker):
    return unstarted_broker.configure({"group.initial.rebalance.delay.ms": 0}).start()


@pytest.mark.brokers("cluster", "kafka")
def test_driver_settings_are_accepted(broker, subtests):
    product = "kafka" if isinstance(broker, Kafka) else "tailwater"
    files = [DRIVERS / f"{product}-{durability}.yaml" for durability in ("fsync", "no-fsync")]
    program = Path(__file__).with_name("OpenMessaging.java")
    Target(broker.bootstrap, broker.work).run_program(subtests, *JAVA, "-cp", JARS, program, broker.bootstrap, *files)


def test_drivers_differ_only_in_durability():
    """A comparison is fair only if all four files have the same other settings."""
    durability = {"tailwater-no-fsync": ["write.caching=true"], "kafka-fsync": ["flush.messages=1"]}

    def settings(name):
        lines = [line.strip() for line in (DRIVERS / f"{name}.yaml").read_text().splitlines()]
        return sorted(line for line in lines if not line.startswith(("#", "name:")))

    for name in ("tailwater-no-fsync", "kafka-fsync", "kafka-no-fsync"):
        assert settings(name) == sorted(settings("tailwater-fsync") + durability.get(name, []))
