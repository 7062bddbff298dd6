"""Runs commands of the binary under test."""

import json
import os
import re
import subprocess
from pathlib import Path

# tests/system/run sets the variable.
BINARY = str(Path(os.environ["BROKER_BIN"]).resolve())


class Cli:
    """Runs CLI commands against one broker."""

    def __init__(self, name, address, home):
        self.name, self.address = name, address
        self.environment = {
            **os.environ,
            "TAILWATER_BOOTSTRAP": address,
            "XDG_CONFIG_HOME": home,
            "XDG_STATE_HOME": home,
        }

    def start(self, *words, **options):
        pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE, **options}
        return subprocess.Popen([BINARY, *map(str, words)], env=self.environment, **pipes)

    def run(self, *words, status=0, says="", stdin=None):
        """Runs a command and returns its stdout. Asserts the exit status, and that stderr matches the regex `says`."""
        source = {"stdin": subprocess.PIPE} if stdin is not None else {}
        process = self.start(*words, **source)
        out, err = process.communicate(stdin, timeout=300)
        assert process.returncode == status, f"{words} exited with status {process.returncode}: {err.decode()}"
        assert re.search(says, err.decode()), f"{words} printed {err.decode()!r}, expected a match for {says!r}"
        return out

    def text(self, *words, **options):
        return self.run(*words, **options).decode()

    def rows(self, *words, **options):
        return json.loads(self.run(*words, "--format", "json", **options))
