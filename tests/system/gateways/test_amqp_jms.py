"""Qpid JMS and Spring with their default settings. What RabbitMQ supports also runs against it."""

import subprocess

import pytest
from proton import Message

from system.gateways.amqp_support import AmqpGateway, Client
from system.gateways.test_amqp_compatibility import server  # noqa: F401
from system.harness import installation
from system.harness.deployment import unique
from system.harness.process import TIMEOUT_S, Process
from system.harness.waiting import wait_until


@pytest.fixture(scope="module")
def java():
    """The command that runs a class of the directory `jms`."""
    installation.once(installation.JMS.name, installation.JMS_SOURCES.iterdir(), installation.jms)
    return [*installation.JAVA, "-cp", f"{installation.JMS}/classes:{installation.JMS}/jars/*"]


@pytest.fixture(scope="module")
def gateway(broker):
    return AmqpGateway(broker).start()


def url_of(endpoint):
    """Qpid JMS takes no credentials in its URL."""
    return endpoint.url.replace("guest:guest@", "")


@pytest.mark.parametrize(
    "scenario",
    [
        "templateSendsAndReceives",
        "templateSendsRequests",
        "temporaryQueueKeepsMessagesForItsConnection",
    ],
)
def test_queues(server, java, scenario):  # noqa: F811
    subprocess.run([*java, "Scenarios", scenario, url_of(server), server.queue()], check=True, timeout=TIMEOUT_S)


@pytest.mark.parametrize(
    "scenario",
    [
        # RabbitMQ counts a prefetched message as a failed one when its consumer closes.
        "prefetchedMessagesAreNotRedelivered",
        "unacknowledgedMessageIsRedelivered",
        "temporaryTopicReachesEverySubscriber",
        "subscriberComesBeforeItsTopic",
        "durableSubscriptionLastsUntilUnsubscribed",
        "durableSubscriptionMovesToAnotherTopic",
        "sharedSubscriptionsDivideTheirMessages",
        "errorsNameTheSetting",
    ],
)
def test_beyond_rabbitmq(gateway, java, scenario):
    subprocess.run([*java, "Scenarios", scenario, url_of(gateway), unique("jms")], check=True, timeout=TIMEOUT_S)


@pytest.mark.slow
def test_spring_boot_listener_works_with_the_settings_that_its_error_names(broker, gateway, java, cleanup):
    settings = ["spring.jms.listener.session.transacted=false", "spring.jms.listener.session.acknowledge-mode=client"]
    url = url_of(gateway) + "?jms.redeliveryPolicy.maxRedeliveries=5&jms.redeliveryPolicy.outcome=REJECTED"
    command = [*java, "BootListener", f"--url={url}", f"--queue={(queue := unique('requests'))}"]
    application = Process(broker.work / "boot.log")
    cleanup.callback(application.kill)

    application.spawn(*command)
    wait_until(
        "the log names the settings", lambda: all(it in application.log.read_text() for it in settings), TIMEOUT_S
    )
    application.kill()

    application.spawn(*command, *(f"--{it}" for it in settings))
    with Client(gateway.url) as client:
        replies, address = client.temporary_queue()
        client.send(queue, "poison", Message("ping", reply_to=address))
        assert replies.receive().body == "PING"
