"""Starts long-running commands of the binary for tests/clients/services, and reads their banners and logs."""
import contextlib
import json
import re
import ssl
import subprocess
import tempfile
import urllib.request
from pathlib import Path

from cli import BINARY
from waiting import wait_until

SMALL = ["--shards", "1", "--memory", "64MiB", "--wal-size", "32MiB", "--disk-reserve", "64MiB"]


class Served:
    """A running `tailwater serve` or `tailwater services`."""

    def __init__(self, process, out, err):
        self.process, self.out, self.err = process, Path(out), Path(err)

    def shown(self, pattern):
        """Waits until the banner matches `pattern`, and returns the first group."""

        def found():
            assert self.process.poll() is None, self.err.read_text()
            return re.search(pattern, self.out.read_text())

        return wait_until(f"the banner shows {pattern}", found)[1]

    def address(self):
        return self.shown(r" on (\S+) \(")

    def url(self, name):
        return self.shown(rf"  {name} +(http\S+)\n")

    def events(self, message):
        """Returns the events with this message from a JSON log, every line of which must be an object."""
        events = map(json.loads, self.err.read_text().split("\n")[:-1])
        return [event for event in events if message in event["message"]]

    def stop(self):
        self.process.terminate()
        assert self.process.wait(60) == 0, self.err.read_text()


@contextlib.contextmanager
def started(*words):
    with tempfile.NamedTemporaryFile() as out, tempfile.NamedTemporaryFile() as err:
        process = subprocess.Popen([BINARY, *map(str, words)], stdin=subprocess.DEVNULL, stdout=out, stderr=err)
        try:
            yield Served(process, out.name, err.name)
        finally:
            process.terminate()
            try:
                process.wait(60)
            finally:
                process.kill()


def serve(work, *flags):
    """Returns the arguments for a small broker on a free port."""
    listen = [] if "--listen" in flags else ["--listen", "127.0.0.1:0"]
    return ["serve", "--data-dir", work / "data", *SMALL, *listen, *flags]


def run(*words):
    return subprocess.run([BINARY, *map(str, words)], capture_output=True, text=True, timeout=60, check=True).stdout


def refused(words, says):
    """Asserts that the command fails at startup with a message that matches `says`, and returns that message."""
    ended = subprocess.run([BINARY, *map(str, words)], capture_output=True, text=True, timeout=60, check=False)
    assert ended.returncode == 1 and re.search(says, ended.stderr), (words, ended.returncode, ended.stderr)
    return ended.stderr


def get(url, ca=None):
    context = ca and ssl.create_default_context(cafile=ca)
    with urllib.request.urlopen(url, timeout=60, context=context) as response:
        return response.read().decode()


def certificates(work):
    """Has `--secure` generate a CA and a certificate for localhost. Returns the files of the CA, certificate and key."""
    with started(*serve(work / "certificates", "--secure")) as broker:
        broker.address()
    return [work / "certificates/data/secure" / name for name in ("ca.pem", "server.pem", "server-key.pem")]
