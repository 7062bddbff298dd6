"""The services, supervised by a broker or in their own processes."""

import contextlib
import os
import signal
from pathlib import Path

from system.harness.cli import BINARY
from system.harness.deployment import unique
from system.harness.process import Process
from system.harness.waiting import wait_until
from system.harness.web import authority, local_url, request

# The documented permissions of the services that have their own user.
GRANTS = {
    "registry": [
        "topic:_schemas=create,read,write,describe-configs",
        "transactional-id:tailwater-registry-_schemas=write",
    ],
    "analytics": ["topic:_tailwater_jobs=create,read,write,describe-configs", "user:*=create-tokens"],
    "mqtt": [
        "topic:_tailwater_mqtt=create,read,write,describe-configs",
        "topic:messages=create,read,write,describe-configs",
        "transactional-id:tailwater-mqtt.*=write",
        "group:tailwater-mqtt.*=read,delete,alter-configs",
        "cluster=describe",
    ],
}


def create_service_users(broker, names):
    """Creates the users that these services need, and returns the flags with their credentials."""
    return [
        f"--{name}-client-config={broker.properties(broker.user(name, *GRANTS[name]))}"
        for name in names
        if name in GRANTS
    ]


def services_process(parent, other_than=None):
    """Waits until `parent` has a services process that has finished its setup, and returns its PID."""

    def find():
        for entry in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                pid, name, _, ppid = (entry / "stat").read_text().split()[:4]
                if (name, int(ppid)) == ("(tailwater-svc)", parent.process.pid) and int(pid) != other_than:
                    return int(pid)
        return None

    return wait_until("the services process runs", find)


class Endpoints:
    """A URL for each named service, and the flags that enable them there. With a `ca` file, the URLs use TLS."""

    def __init__(self, broker, names, ca=None):
        self.broker, self.ca = broker, ca
        self.urls = {
            name: local_url("https" if ca and (name != "console" or broker.secure) else "http") for name in names
        }
        self.flags = ["--services", ",".join(names), *(f"--{name}={authority(url)}" for name, url in self.urls.items())]

    def wait_until_ready(self):
        urls = [url for name, url in self.urls.items() if name != "console"]
        self.broker.wait(
            "the services are ready",
            lambda: all(request("GET", f"{url}/ready", ca=self.ca).status == 200 for url in urls),
        )


class SupervisedServices(Endpoints):
    """The services of a `Standalone` broker that is not running yet."""

    def __init__(self, broker, names, *flags):
        super().__init__(broker, names, broker.ca)
        self.flags += flags

    def start(self):
        """Starts the broker with its services."""
        self.broker.start(*self.flags)
        self.wait_until_ready()
        return self

    def pid(self):
        return services_process(self.broker.node)

    def kill(self):
        """Kills the services process, which the broker then restarts."""
        os.kill(self.pid(), signal.SIGKILL)


class ServicesProcess(Endpoints, Process):
    """A `tailwater services` process for any running broker. It uses the SASL listener, if there is one."""

    def __init__(self, broker, names, *flags, ca=None):
        Endpoints.__init__(self, broker, names, ca)
        Process.__init__(self, broker.work / f"{unique('services')}.log", broker.environment)
        self.flags += ["-b", broker.sasl_bootstrap or broker.bootstrap]
        if broker.sasl_bootstrap:
            self.flags += ["-X", "security.protocol=SASL_PLAINTEXT", "-X", "sasl.mechanism=SCRAM-SHA-256"]
        self.flags += flags
        broker.processes.append(self)

    def start(self):
        self.spawn(BINARY, "services", *self.flags)
        self.wait_until_ready()
        return self
