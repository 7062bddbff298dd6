"""A client of Kafka Connect's REST API."""

from system.harness.deployment import unique
from system.harness.waiting import wait_until
from system.harness.web import request

MASK = "********"


def parquet_sink(broker, topic):
    return {
        "connector.class": "tailwater.ParquetSink",
        "topics": topic,
        "location": str(broker.work / unique("table")),
        "commit.interval.ms": "100",
    }


class Connector:
    """A connector's name at one server. It is deleted at the end of the test."""

    def __init__(self, url, cleanup, name=None, user=None):
        self.url, self.name, self.user = url, name or unique("connector"), user
        cleanup.callback(self, "DELETE")

    def __call__(self, method, path="", body=None):
        return request(method, f"{self.url}/connectors/{self.name}{path}", body, user=self.user)

    def create(self, config, **fields):
        return request(
            "POST", f"{self.url}/connectors/", {"name": self.name, "config": config, **fields}, user=self.user
        )

    def wait_for(self, *states):
        """Waits for the states of the connector and of its tasks, and returns the status."""

        def matching():
            status = self("GET", "/status").json
            return (
                "tasks" in status
                and tuple(it["state"] for it in [status["connector"], *status["tasks"]]) == states
                and status
            )

        return wait_until(f"{self.name} is {states}", matching, 120)

    def wait_for_offset(self, offset):
        wait_until(
            f"{self.name} commits {offset}",
            lambda: [it["offset"] for it in self("GET", "/offsets").ok()["offsets"]] == [{"kafka_offset": offset}],
            120,
        )
