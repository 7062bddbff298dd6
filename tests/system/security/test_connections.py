"""Users take connections from the largest holder, also when another shard's thread has to close them."""

import contextlib

from system.harness import protocol
from system.harness.cluster import TwoShardBroker
from system.harness.node import APIS, Login

METADATA = 3


def is_served(connection):
    try:
        connection.call(METADATA, 4, {"topics": []})
    except protocol.Closed:
        return False
    return True


def test_greedy_users_end_up_with_equal_connections(deploy, cleanup):
    def take_connections(login):
        connections = []
        while True:
            connection = cleanup.enter_context(contextlib.closing(protocol.Connection(broker.sasl_bootstrap, APIS)))
            try:
                login.authenticate(connection)
            except protocol.Closed:
                return connections
            if not is_served(connection):
                return connections
            connections.append(connection)

    def are_equal():
        counts = [sum(map(is_served, connections)) for connections in held]
        return min(counts) >= 5 and max(counts) - min(counts) <= 1

    with deploy("connections", TwoShardBroker) as broker:
        broker.configure({"max.connections": 64})
        broker.enable_acls().start()
        logins = [Login(*broker.user(f"user-{index}", "topic:*=read").split(":")) for index in range(6)]
        held = [take_connections(login) for login in logins]
        broker.wait("all users have as many connections", are_equal)
