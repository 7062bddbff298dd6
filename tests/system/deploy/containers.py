"""Runs the broker as a container engine would, on the hosts of harness/network.py.

A container has its own network namespace and a read-only root with the files of packaging/image, and runs as that
image's user. There are no cgroups, so its CPU and memory limits are passed as the settings that the broker would derive.
"""

import contextlib
import os
import re
import shutil
import socket
import subprocess
import threading
from pathlib import Path

from system import ROOT
from system.harness import network
from system.harness.cli import BINARY
from system.harness.tools import run

IMAGE_ENVIRONMENT = dict(re.findall(r"--config\.env (\w+)=(\S+)", (ROOT / "packaging/image").read_text()))
# An unprivileged user namespace has only one user.
USER = 65532 if Path("/proc/self/uid_map").read_text().split()[2] != "1" else 0
DISK_SIZE = "256m"
# These keep the data directory within DISK_SIZE.
SMALL_DISK = {"TAILWATER_WAL_SIZE": "32MiB", "TAILWATER_DISK_RESERVE": "32MiB"}

names = {"localhost": "127.0.0.1"}


def publish(name, host):
    """Points a DNS name at a host, for the test and all containers."""
    names[name] = network.address(host)
    # Overwrite in place, so that a concurrent lookup never sees an empty file.
    with open("/etc/hosts", "r+") as hosts:
        hosts.write("".join(f"{address:15} {name}\n" for name, address in names.items()).ljust(4095) + "\n")


class Container:
    def __init__(self, work, name, *, cpus, memory_bytes):
        self.name, self.root, self.log = name, work / name, work / f"{name}.log"
        self.limits = {"TAILWATER_SHARDS": str(int(cpus)), "TAILWATER_MEMORY": f"{memory_bytes >> 21}MiB", **SMALL_DISK}
        self.host = self.process = self.environment = None
        # The loader needs its cache to find a library outside its default directories.
        for library in [*re.findall(r"/\S+", run("ldd", BINARY)), "/etc/ld.so.cache"]:
            shutil.copy(library, self.create(library))
        self.create("/etc/nsswitch.conf").write_text("hosts: files\n")
        for source, target in ((BINARY, "/usr/bin/tailwater"), ("/etc/hosts", "/etc/hosts")):
            run("mount", "--bind", source, self.create(target))
        for directory in ("proc", "sys", "dev"):
            (self.root / directory).mkdir()
            run("mount", "--rbind", f"/{directory}", self.root / directory)

    def create(self, path):
        """Creates an empty file in the container, and returns its path outside."""
        outside = self.root / path.lstrip("/")
        outside.parent.mkdir(parents=True, exist_ok=True)
        outside.touch()
        return outside

    def set_files(self, path, files, mode):
        """Mounts or updates a volume of files. As in Kubernetes, they are symbolic links."""
        volume = self.root / path.lstrip("/")
        if not volume.exists():
            volume.mkdir(parents=True)
            run("mount", "-t", "tmpfs", "-o", "mode=755", "tmpfs", volume)
        for name, content in files.items():
            file = self.create(f"{path}/..data/{name}")
            file.write_bytes(content)
            os.chown(file, 0, USER)
            file.chmod(mode)
            (volume / name).unlink(missing_ok=True)
            (volume / name).symlink_to(f"..data/{name}")

    def add_disk(self, path):
        """Mounts a volume that outlives restarts. Needs Linux 6.6, for direct I/O on tmpfs."""
        disk = self.root / path.lstrip("/")
        disk.mkdir()
        run("mount", "-t", "tmpfs", "-o", f"size={DISK_SIZE},uid={USER},gid={USER},mode=755", "tmpfs", disk)

    def command(self, arguments):
        user = [f"--setuid={USER}", f"--setgid={USER}"] if USER else []
        _, namespace = network.on(self.host)
        return [shutil.which("nsenter"), namespace, f"--root={self.root}", f"--wd={self.root}", *user, *arguments]

    def start(self, host, arguments, environment):
        if self.process is None:
            run("mount", "--rbind", self.root, self.root)
            run("mount", "-o", "remount,bind,ro", self.root)
        self.host, self.environment = host, {**IMAGE_ENVIRONMENT, **self.limits, **environment}
        with self.log.open("a") as log:
            self.process = subprocess.Popen(
                self.command(["tailwater", *arguments]), env=self.environment, stdout=log, stderr=log
            )

    def execute(self, arguments):
        """Runs a command like `docker exec`."""
        self.check_running()
        return subprocess.run(
            self.command(arguments), env=self.environment, capture_output=True, text=True, timeout=120, check=False
        )

    def check_running(self):
        assert self.process.poll() is None, f"{self.name} exited with {self.process.returncode}"

    def stop(self):
        self.process.terminate()
        assert self.process.wait(60) == 0, f"{self.name} did not shut down cleanly"


def forward(listen, container, port):
    """Forwards the connections to an address in the test's namespace to a container's port, wherever it now runs."""
    listener = socket.create_server(listen)

    def copy(source, destination):
        with contextlib.suppress(OSError):
            while data := source.recv(65536):
                destination.sendall(data)
        with contextlib.suppress(OSError):
            destination.shutdown(socket.SHUT_RDWR)

    def serve(client):
        with (
            contextlib.suppress(OSError),
            client,
            socket.create_connection((network.address(container.host), port)) as server,
        ):
            threading.Thread(target=copy, args=(server, client), daemon=True).start()
            copy(client, server)

    def accept():
        while True:
            threading.Thread(target=serve, args=(listener.accept()[0],), daemon=True).start()

    threading.Thread(target=accept, daemon=True).start()
