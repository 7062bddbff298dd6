"""Scenarios in which nodes, links and disks fail, and operators move replicas, while clients run."""

import contextlib
import json
import re
import subprocess

import pytest

from system.cluster import replicas
from system.cluster.faults import (
    cut_off,
    inject,
    killed,
    out_of_space,
    partitioned,
    paused,
    recover,
    replaced,
    stopped,
    unable_to_connect,
    unreachable,
)
from system.cluster.workload import EVENTS, PARTITIONS, Workload


def a_leader(cluster):
    """Returns a node that leads one of the producers' partitions; if possible, not the controller."""
    controller, leaders = cluster.controller(), [cluster.leader(EVENTS, index) for index in range(PARTITIONS)]
    return next((node for node in leaders if node is not controller), controller)


def elect_preferred_leaders(cluster):
    def is_balanced():
        # The tool fails for a partition whose preferred replica has just left the ISR.
        with contextlib.suppress(AssertionError):
            cluster.tool("LeaderElectionCommand", "--election-type", "PREFERRED", "--all-topic-partitions")
            return all(
                state["leader_id"] == state["replica_nodes"][0]
                for state in cluster.running()[0].partitions(EVENTS).values()
            )

    cluster.wait("kafka-leader-election has restored the preferred leaders", is_balanced)


def reassign(cluster, workload, assignment, *flags):
    """Runs kafka-reassign-partitions on the producers' topic. `assignment` maps a partition index to its replicas."""
    plan = [{"topic": EVENTS, "partition": index, "replicas": assignment(index)} for index in range(PARTITIONS)]
    cluster.say(f"reassigning to {[each['replicas'] for each in plan]}")
    file = cluster.work / "plan.json"
    file.write_text(json.dumps({"version": 1, "partitions": plan}))
    tool = ["reassign.ReassignPartitionsCommand", "--reassignment-json-file", file]
    cluster.tool(*tool, "--execute", *flags)
    cluster.wait(
        "the reassignment is complete", lambda: cluster.tool(*tool, "--verify").count("is completed") == PARTITIONS
    )
    recover(cluster, workload)


def describe_quorum(cluster):
    status = cluster.tool("MetadataQuorumCommand", "describe", "--status")
    voters = json.loads(re.search(r"CurrentVoters:\s*(.*)", status)[1])
    assert sorted(voter["id"] for voter in voters) == [1, 2, 3] and re.search(r"LeaderId:\s*[123]\n", status), status
    replication = cluster.tool("MetadataQuorumCommand", "describe", "--replication")
    assert sorted(line.split()[-1] for line in replication.splitlines()[1:]) == ["Follower", "Follower", "Leader"], (
        replication
    )


def replace(cluster, workload, node):
    """Replaces a node's disk, and checks that the new node votes: the cluster survives the loss of another node."""

    def directory_ids():
        quorum = cluster.others(node)[0].quorum()
        return quorum and {voter["replica_id"]: voter["replica_directory_id"] for voter in quorum["current_voters"]}

    before = cluster.wait("the quorum is described", directory_ids)
    inject(cluster, workload, replaced, "a voter", node)
    cluster.wait(
        f"the new {node} is a voter", lambda: (directory_ids() or {}).get(node.id, before[node.id]) != before[node.id]
    )
    inject(cluster, workload, killed, "another voter", cluster.others(node)[0])


def test_failover(cluster):
    # Timeouts that suit an unoptimized build on a busy machine, and fewer internal partitions.
    cluster.configure(
        {
            "broker.session.timeout.ms": 3000,
            "controller.quorum.election.timeout.ms": 500,
            "replica.stall.time.max.ms": 3000,
        }
    )
    cluster.configure({"offsets.topic.num.partitions": 6, "transaction.state.log.num.partitions": 6})
    cluster.start()
    workload = Workload(cluster)
    inject(cluster, workload, killed, "the controller", cluster.controller())
    inject(cluster, workload, cut_off, "a leader", a_leader(cluster))
    inject(cluster, workload, stopped, "a leader", a_leader(cluster))
    replicas.finish(cluster, workload)


@pytest.mark.slow
@pytest.mark.timeout(3600)
def test_all_faults(cluster):
    cluster.start()
    workload = Workload(cluster)
    describe_quorum(cluster)
    for fault in (killed, paused, cut_off, partitioned, unable_to_connect, unreachable):
        inject(cluster, workload, fault, "a leader", a_leader(cluster))
        inject(cluster, workload, fault, "the controller", cluster.controller())
        elect_preferred_leaders(cluster)
    # Each partition loses a replica, and then copies it again with a throttle.
    reassign(cluster, workload, lambda index: [index % 3 + 1, (index + 1) % 3 + 1])
    reassign(cluster, workload, lambda index: [(index + step) % 3 + 1 for step in (2, 1, 0)], "--throttle", 200_000)
    elect_preferred_leaders(cluster)
    for node in cluster.running():
        inject(cluster, workload, stopped, "in a rolling restart, a node", node)
    replace(cluster, workload, cluster.controller())
    describe_quorum(cluster)
    replicas.finish(cluster, workload)


@pytest.mark.slow
@pytest.mark.timeout(1800)
def test_full_disk(cluster):
    """Fills each node's disk in turn, to the last block. The disks are tmpfs, which has O_DIRECT since Linux 6.6."""
    for node in cluster.add_voters():
        node.data.mkdir()
        subprocess.run(["mount", "-t", "tmpfs", "-o", "size=512m", "tmpfs", node.data], check=True)
    cluster.start()
    workload = Workload(cluster)
    for node in cluster.running():
        inject(cluster, workload, out_of_space, "a node", node)
    replicas.finish(cluster, workload)
