"""An upstream cluster with edge sites."""

import json

from system.harness.cluster import Standalone
from system.harness.deployment import unique
from system.harness.metrics import Scrape
from system.harness.ports import free_port


def site_file(edge=(), **sections):
    """Returns a file with short intervals, which by default creates and forwards the topic `a`."""
    edge = {"heartbeat": "200ms", "linger": "50ms", "forward": {"a": {}}, **dict(edge)}
    return json.dumps({"topics": {name: {} for name in edge["forward"]}, **sections, "edge": edge})


def numbers(*bounds):
    return [str(number) for number in range(*bounds)]


class Site(Standalone):
    """A broker that is enrolled in `hub`, or that uses the name and credentials of `original`."""

    def __init__(self, work, hub, file=None, options=(), original=None):
        super().__init__(work)
        self.hub, self.name = hub, original.name if original else unique("site")
        self.credentials, self.metrics = hub.work / f"{self.name}.properties", f"127.0.0.1:{free_port()}"
        if not original:
            self.enroll("-f", "-", *options, stdin=file or site_file())
        self.node.flags += ["--edge", self.metrics, "--edge-upstream", self.credentials]
        self.services = "edge"

    def node_flags(self):
        return [*super().node_flags(), "--services", self.services]

    def enroll(self, *options, stdin=""):
        upstream = self.hub.sasl_bootstrap or self.hub.bootstrap
        self.hub.command(
            "fleet",
            "enroll",
            self.name,
            "--credentials",
            self.credentials,
            "--upstream",
            upstream,
            *options,
            stdin=stdin,
        )

    def assign(self, file):
        self.hub.command("fleet", "configure", self.name, "-f", "-", stdin=file)

    def status(self):
        return next(
            row for row in json.loads(self.hub.command("fleet", "list", "--format", "json")) if row["site"] == self.name
        )

    def expect(self, state="online", says="", **columns):
        """Waits until `fleet list` has these values and a message with `says`."""

        def matches():
            row = self.status()
            return {"state": state, **columns}.items() <= row.items() and says in " ".join(row["messages"])

        try:
            self.wait(f"{self.name} is {state} with {says!r} and {columns}", matches)
        except TimeoutError:
            self.say(self.status())
            raise
        return self

    def metric(self, name):
        (value,) = Scrape(self.metrics).values(f"edge_{name}")
        return value

    def upstream(self, topic="a"):
        return f"sites.{self.name}.{topic}"

    def forwarded(self, last, topic="a", partition=0):
        """Waits until the upstream partition ends with the value `last`, and returns its committed values."""

        def values():
            found = self.hub.command("consume", self.upstream(topic), "-p", partition, "-o", "start:end").splitlines()
            return found[-1:] == [last] and found

        return self.wait(f"{last[:20]} is forwarded", values)
