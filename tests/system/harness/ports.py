"""Free ports on loopback, and a wait for a server to listen on one."""

import contextlib
import random
import socket

from system.harness.waiting import wait_until

# Stay below the ephemeral port range, where an outgoing connection could take a port before the broker binds it.
PORTS = iter(random.sample(range(10_000, 32_768), 20_000))


def partition_ports(index, count):
    """Restricts `free_port` to one of `count` disjoint sets, so that concurrent processes never get the same port."""
    global PORTS
    PORTS = (port for port in PORTS if port % count == index)


def free_port(count=1):
    """Returns the first of `count` consecutive free ports."""
    for port in PORTS:
        with contextlib.suppress(OSError):
            for offset in range(count):
                with socket.socket() as s:
                    s.bind(("127.0.0.1", port + offset))
            return port
    raise RuntimeError("no port is free")


def free_address():
    return f"127.0.0.1:{free_port()}"


def wait_for_port(process, address, seconds=60):
    """Waits until the `Popen` accepts connections at HOST:PORT. Fails if it exits first."""
    host, port = address.split(":")

    def accepts_connections():
        try:
            socket.create_connection((host, int(port)), 1).close()
            return True
        except OSError:
            assert process.poll() is None, f"the server at {address} exited with status {process.returncode}"
            return False

    wait_until(f"the server at {address} accepts connections", accepts_connections, seconds)
