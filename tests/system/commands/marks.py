"""Marks that run a test's `cli` against Apache Kafka, as well as or in place of Tailwater."""

import pytest

KAFKA = pytest.param("kafka", marks=pytest.mark.kafka)
SLOW_KAFKA = pytest.param("kafka", marks=[pytest.mark.kafka, pytest.mark.slow])

only_on_kafka = pytest.mark.parametrize("target", [KAFKA], indirect=True)
also_on_kafka = pytest.mark.parametrize("target", ["tailwater", KAFKA], indirect=True)
also_on_kafka_if_slow = pytest.mark.parametrize("target", ["tailwater", SLOW_KAFKA], indirect=True)
