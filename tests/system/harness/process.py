"""A server process with a log, which a test can kill, pause and restart."""

import contextlib
import os
import re
import signal
import subprocess
from pathlib import Path

# No check depends on speed, so this only limits how long a failing test hangs.
TIMEOUT_S = 240
# A command prefix that kills the process when the thread that started it exits.
CHILD = ["setpriv", "--pdeathsig", "KILL"]


def anonymous_bytes(pid):
    """Returns a process's resident memory without mapped files."""
    status = dict(line.split(":", 1) for line in Path(f"/proc/{pid}/status").read_text().splitlines())
    return int(status.get("RssAnon", "0").split()[0]) << 10


class Process:
    """A program that appends its output to `log`. Subclasses define `start`, which calls `spawn`."""

    # Matches the log lines that fail a test.
    FATAL = r"\bpanic|committed records were lost"

    def __init__(self, log, environment=()):
        self.log, self.environment = log, dict(environment)
        self.process = None  # the `Popen`, while it is expected to run
        log.touch()

    def __repr__(self):
        return self.log.stem

    def spawn(self, *words, cwd=None, stdout=None):
        """Starts a program. Its standard output also goes to the log, unless `stdout` is an open file."""
        with self.log.open("a") as log:
            streams = {"stdin": subprocess.DEVNULL, "stdout": stdout or log, "stderr": log}
            self.process = subprocess.Popen(
                [*CHILD, *map(str, words)], cwd=cwd, env={**os.environ, **self.environment}, **streams
            )

    def wait_for_exit(self):
        status, self.process = self.process.wait(TIMEOUT_S), None
        return status

    def kill(self):
        # Another thread may call `check_alive` meanwhile.
        process, self.process = self.process, None
        if process:
            process.kill()
            process.wait(TIMEOUT_S)

    def restart(self):
        """Kills the process and starts it again."""
        self.kill()
        self.start()

    def stop(self):
        """Sends SIGTERM, and checks that the process exits cleanly."""
        self.process.terminate()
        status = self.wait_for_exit()
        assert status == 0, f"{self} exited with status {status} after SIGTERM"

    def expect_error(self, pattern):
        """Waits until the process fails, and checks its last message."""
        status, message = self.wait_for_exit(), self.log.read_text().splitlines()[-1]
        assert status > 0 and re.search(pattern, message), f"{self} exited with status {status}: {message}"

    @contextlib.contextmanager
    def paused(self):
        self.process.send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            self.process.send_signal(signal.SIGCONT)

    def check_alive(self):
        """Fails if the process has exited unexpectedly."""
        process = self.process
        status = process and process.poll()
        assert status is None or process is not self.process, (
            f"{self} exited with status {status}: {self.log.read_text()[-2000:]}"
        )

    def check_log(self):
        text = self.log.read_text(errors="replace")
        if found := re.search(self.FATAL, text):
            raise AssertionError(f"{self.log}: {text[max(0, found.start() - 2000) : found.end() + 4000]}")
