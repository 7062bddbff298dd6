"""The fixtures `transforms`, `pipelines` and `views`."""

import contextlib
import json
import os
import signal
from pathlib import Path

from system.harness.deployment import unique


def worker_pids(service, name=""):
    """Returns the child processes of a service whose names start with `name`."""
    pids = []
    for stat in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):
            head, _, fields = stat.read_text().rpartition(")")
            if fields.split()[1] == str(service.process.pid) and f"({name}" in head:
                pids.append(int(stat.parent.name))
    return pids


def signal_workers(service, number):
    for pid in worker_pids(service):
        with contextlib.suppress(OSError):
            os.kill(pid, number)


@contextlib.contextmanager
def suspended(service):
    with service.paused():
        signal_workers(service, signal.SIGSTOP)
        try:
            yield
        finally:
            signal_workers(service, signal.SIGCONT)


class Processors:
    """Jobs of one kind, which are deleted at the end of the test. Each writes to the topic that has its name."""

    def __init__(self, kind, service, cleanup):
        self.kind, self.service, self.cleanup = kind, service, cleanup

    def request(self, method, path, body=None, user=None):
        return self.service.request(method, f"/v1/{self.kind}s{path}", body, user or self.service.root)

    def post(self, name=None, user=None, **settings):
        name = name or unique(self.kind).replace("-", "_")
        common = {
            key: settings.pop(key)
            for key in ("topic", "start", "start_over", "on_error", "dead_letter_topic")
            if key in settings
        }
        self.cleanup.callback(self.request, "DELETE", f"/{name}")
        return self.request(
            "POST",
            "",
            {"name": name, **common, self.kind: ({"outputs": [name]} if self.kind == "transform" else {}) | settings},
            user,
        )

    def create(self, **settings):
        return self.post(**settings).ok(201)["spec"]["name"]

    def wait(self, name, condition):
        return self.service.wait_for_job(
            f"{self.kind}s", name, lambda job: condition(job["status"]), self.service.root
        )["status"]

    def wait_for_state(self, name, state, says):
        return self.wait(name, lambda status: status["state"] == state and says in status["error"])

    def caught_up(self, name):
        return self.service.wait_until_caught_up(f"{self.kind}s", name, user=self.service.root)["status"]

    def values(self, name):
        self.caught_up(name)
        return [message.value() for message in self.service.broker.consume(name)]

    def rows(self, name):
        self.caught_up(name)
        return table(self.service.broker, name)


def table(broker, topic):
    """Returns the rows of a compacted topic."""
    return [
        list(json.loads(value).values())
        for value in {it.key(): it.value() for it in broker.consume(topic)}.values()
        if value
    ]
