"""Brokers with the registry and the HTTP API."""

from system.harness.cluster import Standalone
from system.harness.deployment import unique
from system.harness.services import ServicesProcess, SupervisedServices
from system.harness.waiting import wait_until
from system.harness.web import local_url, request


class Stack:
    """A standalone broker that supervises its services and a console, or other brokers with two services processes."""

    def __init__(self, broker):
        # The origin of the web pages that may call the HTTP API.
        self.origin = local_url()
        names, flags = ["registry", "http"], ["--http-origins", self.origin]
        if isinstance(broker, Standalone):
            self.instances = [
                SupervisedServices(broker, ["console", *names], *flags, "--console-messages", "true").start()
            ]
        else:
            broker.start()
            self.instances = [ServicesProcess(broker, names, *flags).start() for _ in range(2)]
        self.broker, self.cli, self.console = broker, broker.cli, self.instances[0].urls.get("console")
        self.registries, self.apis = ([instance.urls[name] for instance in self.instances] for name in names)
        self.registry, self.api = self.registries[0], self.apis[0]

    def topic(self, partitions=1, configs=None):
        """Creates a topic through the HTTP API."""
        name = unique("orders")
        request("POST", f"{self.api}/v1/topics", {"name": name, "partitions": partitions, "configs": configs or {}}).ok(
            201
        )
        wait_until(
            "the topic has leaders", lambda: request("GET", f"{self.api}/v1/topics/{name}/records").status == 200
        )
        return name
