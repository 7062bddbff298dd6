"""A long-running command with exactly the given arguments, for tests of the banner, the flags and the log.

Tests that only need a broker use a `Deployment`, which chooses the arguments itself.
"""

import json
import re
import subprocess

from system.harness.cli import BINARY, Cli
from system.harness.process import Process
from system.harness.waiting import wait_until

# Flags that let several brokers share a small test machine.
SMALL = ["--shards", "1", "--memory", "64MiB", "--wal-size", "32MiB", "--disk-reserve", "64MiB"]


class Foreground(Process):
    """A running `tailwater serve` or `tailwater services`, which ends with its `with` block.

    `log` has only its standard error. `prefix` is a program that runs it, such as valgrind.
    """

    def __init__(self, log, words, prefix=(), environment=()):
        super().__init__(log, environment)
        self.banner = log.with_suffix(".banner")
        with self.banner.open("w") as banner:
            self.spawn(*prefix, BINARY, *words, cwd=log.parent, stdout=banner)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        try:
            if self.process:
                # SIGTERM lets a playground stop its nodes and delete its data directory.
                self.process.terminate()
                self.process.wait(60)
        finally:
            self.kill()
        self.check_log()

    def shown(self, pattern, seconds=60):
        """Waits until the banner matches `pattern`, and returns the first group."""

        def found():
            self.check_alive()
            return re.search(pattern, self.banner.read_text())

        return wait_until(f"the banner shows {pattern}", found, seconds)[1]

    def address(self):
        return self.shown(r" on (\S+) \(")

    def cli(self):
        return Cli("Tailwater", self.address(), str(self.log.parent))

    def url(self, name):
        return self.shown(rf"  {name} +(http\S+)\n")

    def events(self, message):
        """Returns the events with this message from a JSON log, every line of which must be an object."""
        events = map(json.loads, self.log.read_text().split("\n")[:-1])
        return [event for event in events if message in event["message"]]


def serve(work, *flags):
    """Returns the arguments for a small broker on a free port."""
    listen = [] if "--listen" in flags else ["--listen", "127.0.0.1:0"]
    return ["serve", "--data-dir", work / "data", *SMALL, *listen, *flags]


def refused(words, says):
    """Asserts that the command fails at startup with a message that matches `says`, and returns that message."""
    ended = subprocess.run([BINARY, *map(str, words)], capture_output=True, text=True, timeout=60, check=False)
    assert ended.returncode == 1 and re.search(says, ended.stderr), (words, ended.returncode, ended.stderr)
    return ended.stderr
