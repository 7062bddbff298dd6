"""Jobs on a broker whose delegation tokens expire soon."""

import time

import pytest

from system.analytics.jobs import orders

pytestmark = [pytest.mark.slow, pytest.mark.brokers("standalone", "kafka")]


@pytest.fixture(scope="module")
def broker(unstarted_broker):
    return (
        unstarted_broker.enable_acls()
        .configure({"delegation.token.max.lifetime.ms": 8000, "connections.max.reauth.ms": 60_000})
        .start()
    )


def test_job_outlives_the_maximum_lifetime_of_a_token(broker, service, jobs):
    topic = broker.topic()
    broker.produce(topic, orders(1))
    name = jobs.create(jobs.sink_spec(topic), service.root)
    jobs.assert_delivered(name, range(1), user=service.root)
    time.sleep(9)
    broker.produce(topic, orders(1, 2))
    jobs.assert_delivered(name, range(2), user=service.root)
