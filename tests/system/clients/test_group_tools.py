"""Compares the output of kafka-consumer-groups on Tailwater and on Apache Kafka."""

import pytest

from system.clients.target import Target
from system.harness.cluster import TwoShardBroker
from system.harness.installation import CLASSPATH, JAVA
from system.harness.kafka import DefaultKafka


@pytest.mark.kafka
def test_consumer_groups_tool_prints_the_same(deploy, subtests):
    with deploy("tailwater", TwoShardBroker) as ours, deploy("kafka", DefaultKafka) as kafka:
        # The Kafka broker has no initial rebalance delay either.
        ours.configure({"group.initial.rebalance.delay.ms": 0}).start()
        kafka.start()
        words = [*JAVA, "-Xmx256m", "-cp", CLASSPATH, "GroupTools", ours.bootstrap, kafka.bootstrap]
        Target(ours.bootstrap, ours.work).run_program(subtests, *words)
