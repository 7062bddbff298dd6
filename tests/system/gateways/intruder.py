"""What a user who has only MQTT rules can do with the topic `messages` through the other protocols."""

import contextlib

import proton
import psycopg
import pytest
import redis
from confluent_kafka import KafkaError, KafkaException, Producer

from system.gateways import amqp_support
from system.gateways.api_clients import Graphql, Grpc, graphql_fails, grpc_fails
from system.harness import protocol
from system.harness.node import APIS, Login
from system.harness.ports import free_port
from system.harness.process import TIMEOUT_S
from system.harness.services import ServicesProcess, create_service_users
from system.harness.visitor import Visitor
from system.harness.web import authority, request

TOPIC = "messages"
NAMES = ["amqp", "redis", "grpc", "graphql", "http", "console", "analytics"]


class OtherServices(ServicesProcess):
    """All services but MQTT that can read records."""

    def __init__(self, broker):
        super().__init__(broker, NAMES, *create_service_users(broker, NAMES), "--console-messages")
        self.postgres = f"127.0.0.1:{free_port()}"
        self.flags += ["--analytics-postgres", self.postgres, "--analytics-dir", self.log.with_suffix("")]

    def assert_locked_out(self, user, name, payload):
        """Asserts that `user` can sign in everywhere, but neither write to the MQTT topic `name` nor read `payload`."""
        self.assert_kafka_denies(user, name)
        self.assert_gateways_deny(user, name)

        records = f"{self.urls['http']}/v1/topics/{TOPIC}/records"
        request("POST", records, b"forged", user=user).ok(403)
        request("GET", f"{records}?partition=0&offset=0", user=user).ok(403)

        # The administrator's results show that these requests would return the payload.
        for reader, is_allowed in [(self.broker.root, True), (user, False)]:
            assert (payload in self.console_page(reader)) == is_allowed
            query = {"sql": f"SELECT count(*) FROM {TOPIC}"}
            assert (
                request("POST", self.urls["analytics"] + "/v1/query", query, user=reader).status == 200
            ) == is_allowed
        with psycopg.connect(f"postgresql://{user}@{self.postgres}", autocommit=True) as session:
            assert session.execute("SELECT 1").fetchall() == [(1,)]
            with pytest.raises(psycopg.Error, match=TOPIC):
                session.execute(f"SELECT * FROM {TOPIC}")

    def console_page(self, user):
        name, password = user.split(":")
        visitor = Visitor(authority(self.urls["console"])).sign_in(name, password=password, mechanism="SCRAM-SHA-256")
        return visitor.get(f"/messages?topic={TOPIC}", None)

    def assert_kafka_denies(self, user, name):
        user_name, password = user.split(":")
        config = {
            "bootstrap.servers": self.broker.sasl_bootstrap,
            "security.protocol": "SASL_PLAINTEXT",
            "sasl.mechanism": "SCRAM-SHA-256",
            "sasl.username": user_name,
            "sasl.password": password,
            "log_level": 0,
        }
        producer, errors = Producer(config), []
        assert producer.list_topics(timeout=TIMEOUT_S).topics == {}
        producer.produce(TOPIC, b"forged", name, on_delivery=lambda error, _: errors.append(error.code()))
        producer.flush(TIMEOUT_S)
        assert errors == [KafkaError.TOPIC_AUTHORIZATION_FAILED]

        # Write on any topic would allow a producer ID.
        idempotent = Producer({**config, "enable.idempotence": True})
        with pytest.raises(KafkaException, match="Cluster authorization failed"):
            self.broker.wait("InitProducerId fails", lambda: idempotent.poll(0.1) and False)

        # A stock consumer would not even send a Fetch for a topic that it may not describe.
        wanted = {"topic": TOPIC, "partitions": [{"partition": 0, "partition_max_bytes": 1 << 20}]}
        with contextlib.closing(protocol.Connection(self.broker.sasl_bootstrap, APIS)) as connection:
            Login(user_name, password, hash="sha256").authenticate(connection)
            (topic,) = connection.call(1, 4, {"replica_id": -1, "max_bytes": 1 << 20, "topics": [wanted]})["responses"]
        assert [it["error_code"] for it in topic["partitions"]] == [KafkaError.TOPIC_AUTHORIZATION_FAILED]

    def assert_gateways_deny(self, user, name):
        with amqp_support.Client(f"amqp://{user}@{authority(self.urls['amqp'])}") as client:
            for attach in (client.sender, client.receiver):
                for address in (f"/topics/{TOPIC}", f"/queues/{TOPIC}"):
                    with pytest.raises(proton.ProtonException, match="unauthorized"):
                        attach(address)

        with redis.from_url(f"redis://{user}@{authority(self.urls['redis'])}") as client:
            for command in [
                ("PUBLISH", name, "forged"),
                ("SUBSCRIBE", name),
                ("PSUBSCRIBE", "*"),
                ("XRANGE", TOPIC, "-", "+"),
                ("XADD", TOPIC, "*", "key", name),
            ]:
                with pytest.raises(redis.exceptions.NoPermissionError):
                    client.execute_command(*command)

        grpc, graphql = Grpc(self, user), Graphql(self, user)
        with grpc_fails("PERMISSION_DENIED"):
            grpc.produce(TOPIC, b"forged")
        with grpc_fails("PERMISSION_DENIED"):
            next(grpc("Subscribe", topic=TOPIC))
        with graphql_fails("FORBIDDEN"):
            graphql.produce(TOPIC, "forged")
        with graphql_fails("FORBIDDEN"):
            graphql('{ records(topic: "%s", offset: "0") { records { offset } } }' % TOPIC)
