"""Authentication, ACLs, TLS and the audit log of the AMQP gateway."""

import contextlib
import json

import pytest
from proton import ConnectionException, Message, SSLDomain, symbol
from proton.reactor import DurableSubscription
from proton.utils import LinkDetached

from system.gateways.amqp_support import SASL_HEADER, AmqpGateway, Client, RawClient, body_of, detached
from system.harness.cluster import Standalone
from system.harness.deployment import unique
from system.harness.services import SupervisedServices
from system.harness.web import authority


@pytest.fixture(scope="module")
def services(unstarted_broker):
    return SupervisedServices(
        unstarted_broker.enable_secure_mode(), ["amqp"], "--audit-log", unstarted_broker.work / "audit.log"
    ).start()


@pytest.fixture
def connect(services, cleanup):
    domain = SSLDomain(SSLDomain.MODE_CLIENT)
    domain.set_trusted_ca_db(str(services.ca))
    domain.set_peer_authentication(SSLDomain.VERIFY_PEER)
    return lambda user: cleanup.enter_context(
        Client(f"amqps://{user}@{authority(services.urls['amqp'])}", ssl_domain=domain)
    )


def test_acls_decide_and_are_audited(services, connect):
    broker = services.broker
    writer = connect(broker.user("writer", "topic:jobs=create,write", "topic:absent=write"))
    reader = connect(broker.user("reader", "topic:jobs=read", "group:amqp.jobs=read"))
    writer.send("jobs", bytes(300_000))
    assert reader.bodies("jobs") == [bytes(300_000)]
    for attach, address in [
        (writer.receiver, "jobs"),
        (writer.receiver, "/topics/jobs"),
        (writer.sender, "absent"),
        (reader.sender, "jobs"),
        (reader.receiver, "/topics/jobs/groups/other"),
    ]:
        with detached("unauthorized-access"):
            attach(address)
    assert reader.try_send(None, Message(1, address="jobs")) == ["amqp:unauthorized-access"]
    with pytest.raises(ConnectionException, match="unauthorized-access"):
        connect("reader:wrong")

    def audited():
        entries = map(json.loads, (broker.work / "audit.log.services").read_text().split("\n")[:-1])
        return {(it["message"], it.get("resources", [it.get("user")])[0]["name"]) for it in entries}

    broker.wait(
        "the audit log has all",
        lambda: (
            audited()
            >= {("change", "jobs"), ("denial", "jobs"), ("denial", "other"), ("failed authentication", "reader")}
        ),
    )


def test_queue_skips_aborted_transactions_with_only_read_permissions(services, connect):
    broker, topic = services.broker, unique("jobs")
    connect(writer := broker.user("producer", f"topic:{topic}=create,write", f"transactional-id:{topic}=write")).sender(
        topic
    )
    name, password = writer.split(":")
    sasl = {
        "security.protocol": "SASL_SSL",
        "ssl.ca.location": str(services.ca),
        "sasl.mechanism": "SCRAM-SHA-256",
        "sasl.username": name,
        "sasl.password": password,
    }
    producer = broker.producer({"transactional.id": topic, **sasl})
    producer.list_topics(topic, timeout=30)
    producer.init_transactions()
    receiver = connect(broker.user("consumer", f"topic:{topic}=read", f"group:amqp.{topic}=read")).receiver(topic)
    receiver.flow(2)
    for value, end in [("aborted", producer.abort_transaction), ("committed", producer.commit_transaction)]:
        producer.begin_transaction()
        producer.produce(topic, value)
        producer.flush()
        end()
    assert body_of(receiver.receive()) == b"committed"


def test_denials_name_the_missing_permission(services, connect):
    client = connect(
        services.broker.user("denied", "topic:open=create,read", "topic:absent=read", "group:visible=describe")
    )
    for address, missing in [
        ("absent", "Create permission on topic absent"),
        ("open", "on group amqp.open, which Read includes"),
        ("/topics/open/groups/visible", "Read permission on group visible"),
    ]:
        with pytest.raises(LinkDetached, match=missing):
            client.receiver(address)


def test_temporary_queue_is_private_to_its_owner(services, connect):
    broker = services.broker
    owner = connect(broker.user("requester", "topic:amqp.temporary.requester=create,read"))
    responder = connect(broker.user("responder", "topic:amqp.temporary.*=write"))
    stranger = connect(broker.user("stranger", "topic:amqp.temporary.stranger=create,read,write"))
    replies, address = owner.temporary_queue()
    responder.send(address, "secret")

    for condition, attach, target in [
        ("unauthorized-access", stranger.sender, address),
        ("resource-locked", stranger.receiver, address),
        ("unauthorized-access", responder.receiver, "/topics/amqp.temporary.requester"),
    ]:
        with detached(condition):
            attach(target)
    with pytest.raises(LinkDetached, match="amqp.temporary.responder requires the Read permission"):
        responder.temporary_queue()

    # A user cannot reach the queue through its own topic either.
    own, own_address = stranger.temporary_queue()
    stranger.send(address.replace("requester", "stranger"), "forged")
    stranger.send(own_address, "routed")
    assert own.receive().body == "routed"
    assert [it.body for it in owner.drain(replies)] == ["secret"]


def test_durable_subscription_needs_permissions_on_its_group(services, connect):
    client = connect(services.broker.user("subscriber", "topic:news=create,read"))
    with pytest.raises(LinkDetached, match=f"group amqp.{client.conn.container}:orders"):
        client.create_receiver("/topics/news", name="orders", options=DurableSubscription())

    group = f"group:amqp.{client.conn.container}:*"
    services.broker.cli.run("acls", "allow", "subscriber", "read", group, *services.broker.admin_flags)
    receiver = client.create_receiver("/topics/news", name="invoices", options=DurableSubscription())
    with contextlib.suppress(LinkDetached):
        receiver.close()
    assert "Delete permission" in receiver.link.remote_condition.description


def test_sasl_cannot_be_avoided(deploy):
    with deploy("amqp_sasl", Standalone) as broker:
        url = AmqpGateway(broker.enable_acls().start()).start().url
        credentials = b"\0" + broker.user("alice").replace(":", "\0").encode()
        with contextlib.closing(RawClient(url)) as raw:
            assert raw.header + raw.input.read() == SASL_HEADER
        for mechanism, response, code in [
            ("ANONYMOUS", b"", 1),
            ("EXTERNAL", b"", 1),
            ("PLAIN", b"root" + credentials, 1),
            ("PLAIN", None, 0),
        ]:
            with contextlib.closing(RawClient(url, SASL_HEADER)) as raw:
                assert list(raw.expect(0x40)[0]) == ["PLAIN"]
                raw.send(0x41, symbol(mechanism), response, kind=1)
                if response is None:
                    raw.expect(0x42)
                    raw.send(0x43, credentials, kind=1)
                assert raw.expect(0x44)[0] == code


@pytest.mark.slow
def test_revocation_ends_links_and_connections(services, connect):
    broker, name = services.broker, unique("user")
    client = connect(broker.user(name, f"topic:{name}=create,read", "group:*=read"))
    receivers = [client.receiver(name), client.receiver(f"/topics/{name}", credit=1)]
    broker.cli.run("acls", "deny", name, "read", f"topic:{name}", *broker.admin_flags)
    for _ in receivers:
        with detached("unauthorized-access"):
            client.wait(lambda: False)
    broker.cli.run("users", "remove", name, "-y", *broker.admin_flags)
    with pytest.raises(ConnectionException, match="no longer valid"):
        client.wait(lambda: False)
