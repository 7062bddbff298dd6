"""A cluster with the default timeouts creates very many partitions on a host that has no CPU to spare."""

import pytest
from confluent_kafka.admin import NewTopic

from system.harness.cluster import Cluster
from system.harness.host import busy_host

TOPICS, PARTITIONS_PER_TOPIC = 100, 1000
# The default of the Java admin client.
CREATION_TIMEOUT_S = 60
# A node lengthens its timeouts only after it has been delayed, and forgets a delay within a minute.
ELECTIONS_MAX = 14


def controller_epoch(cluster):
    """Returns the term of the Raft quorum, which rises with every election."""
    return cluster.wait("there is a controller", cluster.running()[0].quorum)["leader_epoch"]


@pytest.mark.slow
@pytest.mark.timeout(3600)
def test_overloaded_cluster_creates_partitions_with_few_elections(deploy, record_property):
    with deploy("overload", Cluster) as cluster:
        cluster.shapes, cluster.memory = ((None, 1),), "2GiB"
        cluster.start()
        epoch_before = controller_epoch(cluster)

        failures = []
        with busy_host(processes_per_cpu=4):
            for number in range(TOPICS):
                topic = NewTopic(f"topic-{number}", PARTITIONS_PER_TOPIC)
                timeouts = dict.fromkeys(("operation_timeout", "request_timeout"), CREATION_TIMEOUT_S)
                if error := cluster.admin.create_topics([topic], **timeouts)[topic.topic].exception():
                    failures.append(f"{topic.topic}: {error}")
        elections = controller_epoch(cluster) - epoch_before

        scenario = f"{TOPICS * PARTITIONS_PER_TOPIC:,} partitions"
        outcome = f"{scenario:<24} {'Tailwater':<10} {elections} controller elections, {len(failures)} failed creations"
        cluster.say(outcome)
        record_property("outcome", outcome)
        assert elections <= ELECTIONS_MAX
        assert failures == []

        cluster.wait_until_replicated()
        assert len(cluster.wait("a node responds", cluster.running()[0].partitions)) == TOPICS * PARTITIONS_PER_TOPIC
