"""RabbitMQ, the counterpart of the AMQP gateway."""

import contextlib
import os

from proton import Message
from proton.reactor import AtMostOnce, LinkOption
from proton.utils import BlockingConnection

from system.harness.deployment import unique
from system.harness.installation import RABBITMQ, once, rabbitmq
from system.harness.ports import free_port
from system.harness.process import TIMEOUT_S, Process
from system.harness.waiting import wait_until


class ManagementLink(LinkOption):
    def apply(self, link):
        link.properties = {"paired": True}
        link.source.address = link.target.address = "/management"


class RabbitMq(Process):
    """One node with default settings, at `url`. As a context manager, it starts and kills itself."""

    def __init__(self, work, port=None):
        directory, port = work / unique("rabbitmq"), port or free_port()
        directory.mkdir()
        (directory / "rabbitmq.conf").write_text(
            f"listeners.tcp.default = 127.0.0.1:{port}\ndistribution.listener.interface = 127.0.0.1\n"
        )
        files = {
            "CONFIG_FILE": "rabbitmq.conf",
            "MNESIA_BASE": "data",
            "LOG_BASE": "logs",
            "ENABLED_PLUGINS_FILE": "plugins",
        }
        environment = {f"RABBITMQ_{name}": str(directory / file) for name, file in files.items()} | {
            "PATH": f"{RABBITMQ}/env/lib/rabbitmq/sbin:{RABBITMQ}/env/bin:{os.environ['PATH']}",
            "HOME": str(directory),
            "ERL_EPMD_ADDRESS": "127.0.0.1",
            "ERL_EPMD_PORT": str(free_port()),
            "RABBITMQ_DIST_PORT": str(free_port()),
            "RABBITMQ_NODENAME": "rabbit@localhost",
            "RABBITMQ_LOGS": "-",
            # Makes the script replace itself with the server, so that it can be killed.
            "RUNNING_UNDER_SYSTEMD": "true",
        }
        super().__init__(directory.with_suffix(".log"), environment)
        # Erlang would start its port mapper as a daemon that outlives the tests.
        self.epmd = Process(directory / "epmd.log", environment)
        self.url = f"amqp://guest:guest@127.0.0.1:{port}"

    def start(self):
        once(RABBITMQ.name, [], rabbitmq)
        ready = b"Server startup complete"
        startups = self.log.read_bytes().count(ready)
        self.epmd.spawn("epmd")
        self.spawn("rabbitmq-server")
        wait_until(
            "RabbitMQ is running",
            lambda: self.check_alive() or self.log.read_bytes().count(ready) > startups,
            TIMEOUT_S,
        )
        return self

    def kill(self):
        super().kill()
        self.epmd.kill()

    def queue(self, kind="quorum", name=None):
        """Declares a durable queue of the type `quorum` or `stream`, and returns its address."""
        address, options = (
            f"/queues/{name or unique(kind)}",
            {"name": "management", "options": [ManagementLink(), AtMostOnce()]},
        )
        with contextlib.closing(BlockingConnection(self.url, timeout=TIMEOUT_S)) as connection:
            requests, responses = (
                connection.create_sender("/management", **options),
                connection.create_receiver("/management", credit=1, **options),
            )
            connection.wait(lambda: requests.credit and not connection.conn.transport.pending())
            requests.send(
                Message(
                    {"durable": True, "arguments": {"x-queue-type": kind}},
                    id="1",
                    address=address,
                    subject="PUT",
                    reply_to="$me",
                )
            )
            response = responses.receive()
            assert response.subject == "201", response
        return address

    def __enter__(self):
        return self.start()

    def __exit__(self, *_):
        self.kill()
