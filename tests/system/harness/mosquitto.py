"""Mosquitto, the counterpart of the MQTT gateway and of MQTT pipelines."""

import getpass
import os
import shutil
import subprocess

from system.harness.deployment import unique
from system.harness.ports import free_port
from system.harness.process import TIMEOUT_S, Process
from system.harness.waiting import wait_until


def self_signed_certificate(directory, name="server", names="IP:127.0.0.1"):
    """Returns the paths of a new certificate for the subject alternative `names`, and of its key."""
    certificate, key = directory / f"{name}.pem", directory / f"{name}-key.pem"
    command = f"openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN={name} -addext subjectAltName={names} -addext basicConstraints=CA:FALSE"
    subprocess.run([*command.split(), "-keyout", key, "-out", certificate], capture_output=True, check=True)
    return certificate, key


class Mosquitto(Process):
    """A server with `urls` for the schemes mqtt, mqtts, ws and wss, whose certificate is `ca`. `stop` saves its sessions, and `kill` does not.

    `settings` are lines of mosquitto.conf, after the mqtts listener. `users` are NAME:PASSWORD, and `acl` is the text of an ACL file.
    """

    def __init__(self, work, *settings, users=(), acl=None):
        self.directory = directory = work / unique("mosquitto")
        super().__init__(directory.with_suffix(".log"))
        directory.mkdir()
        self.ca, key = self_signed_certificate(directory)
        self.urls, self.database = {}, directory / "mosquitto.db"
        lines = [
            f"user {getpass.getuser()}",
            f"allow_anonymous {str(not users).lower()}",
            "set_tcp_nodelay true",
            "persistence true",
            f"persistence_location {directory}/",
        ]
        for scheme in ("ws", "wss", "mqtt", "mqtts"):
            port = free_port()
            self.urls[scheme] = f"{scheme}://127.0.0.1:{port}"
            lines += [
                f"listener {port} 127.0.0.1",
                "socket_domain ipv4",
                f"protocol {'websockets' if 'ws' in scheme else 'mqtt'}",
            ]
            if scheme in ("wss", "mqtts"):
                lines += [f"certfile {self.ca}", f"keyfile {key}"]
        self.url = self.urls["mqtt"]
        if users:
            (directory / "passwords").write_text("".join(f"{user}\n" for user in users))
            subprocess.run(["mosquitto_passwd", "-U", directory / "passwords"], check=True)
            lines.append(f"password_file {directory}/passwords")
        if acl:
            (directory / "acl").write_text(acl)
            lines.append(f"acl_file {directory}/acl")
        (directory / "mosquitto.conf").write_text("\n".join([*lines, *settings, ""]))

    def start(self):
        startups = self.log.read_bytes().count(b" running\n")
        self.spawn(
            shutil.which("mosquitto", path=f"{os.environ['PATH']}:/usr/sbin"), "-c", self.directory / "mosquitto.conf"
        )
        wait_until(
            "Mosquitto is running",
            lambda: self.check_alive() or self.log.read_bytes().count(b" running\n") > startups,
            TIMEOUT_S,
        )
        return self

    def __enter__(self):
        return self.start()

    def __exit__(self, *_):
        self.kill()
