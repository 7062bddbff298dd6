"""Runs the examples of README.md and of the tutorials, in the order of the book, against a playground broker.

Each `$ ` command of a `console` block must exit with status 0 and print exactly the lines shown below it. A command
continues on the next line after a backslash. An HTML comment on the line before a block changes the checks:

  <!-- test: output varies -->   only the exit status, the presence of output and table headers are checked
  <!-- test: fails -->           each command must exit with a status other than 0
  <!-- test: repeat -->          each command is repeated until it passes its checks
  <!-- test: cluster -->         this block and the rest of the page run against a new playground of three nodes,
                                 where `kill -9 PID` kills node 1 and `kill -USR1 PID` restarts it
  <!-- test: file, PATH -->      the block, in any language, is saved as that file
  <!-- test: skip, REASON -->    the block is not run

The first four can be combined, as in `<!-- test: repeat; output varies -->`. Output that ends with the line `...`
varies, and may have further tables. A `mermaid` block is ignored, and any other code block is a failure. An `export`
lasts until the end of its page, and so does a broker that is started with `&`. The ports of 127.0.0.1 are replaced
with free ones, and /tmp/tutorial with a temporary directory.
"""

import collections
import contextlib
import difflib
import os
import pty
import re
import shlex
import signal
import subprocess
import sys
import time
import tty
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from string import Template
from typing import NamedTuple

import pytest

from system import ROOT
from system.harness.cli import BINARY, Cli
from system.harness.foreground import Foreground
from system.harness.ports import free_address, free_port, wait_for_port
from system.harness.waiting import wait_until

BLOCK = re.compile(
    r"^(?:<!-- test: (?P<marker>[^\n]*) -->\n)? *```(?P<language>[^\n]*)\n(?P<body>.*?)^ *```$", re.M | re.S
)
# A command with its continuation lines, and the output that is shown below it.
EXAMPLE = re.compile(r"^\$ (?P<command>(?:.*\\\n)*.*)\n(?P<output>(?:(?!\$ ).*\n)*)", re.M)
MARKERS = {"output varies", "fails", "repeat", "cluster"}
REPEAT_TIMEOUT_S = 60
# A busy test machine must not cause fencing. A killed process is still noticed at once.
LONG_SESSION = ["--set", "broker.session.timeout.ms=5000"]
TABLE_HEADER = re.compile(r"[A-Z][A-Z0-9_]*( +[A-Z][A-Z0-9_]*)+")
TUTORIALS = re.findall(r"\((tutorials/.+)\)", (ROOT / "docs/SUMMARY.md").read_text())


class Playground(NamedTuple):
    # The variables of every example.
    environment: dict
    # The broker's ports, by the port that the pages show.
    ports: dict


def read_all(terminal):
    output = b""
    # Linux reports EIO once every process has closed the other side.
    with contextlib.suppress(OSError):
        while chunk := os.read(terminal, 65536):
            output += chunk
    return output.decode()


def run(command, environment):
    """Runs a shell command on a terminal, because some output appears only there. Returns its status and lines."""
    terminal, child_side = pty.openpty()
    tty.setraw(child_side)
    streams = {"stdin": subprocess.DEVNULL, "stdout": child_side, "stderr": child_side}
    # A dumb terminal gets no progress bars, which would appear only on a slow machine.
    environment = {**environment, "TERM": "dumb"}
    process = subprocess.Popen(
        ["bash", "-o", "pipefail", "-c", command], cwd=ROOT, env=environment, start_new_session=True, **streams
    )
    os.close(child_side)
    with ThreadPoolExecutor(1) as reader:
        output = reader.submit(read_all, terminal)
        try:
            process.wait(timeout=120)
        except subprocess.TimeoutExpired, KeyboardInterrupt:
            os.killpg(process.pid, signal.SIGKILL)
            raise
    os.close(terminal)
    return process.returncode, [line.rstrip() for line in output.result().splitlines()]


def outline(lines):
    """Returns the part of varying output that must still match: whether there is any, and its table headers."""
    return ["(output)"] * bool(lines) + [" ".join(line.split()) for line in lines if TABLE_HEADER.fullmatch(line)]


def check_once(command, shown, markers, environment):
    """Runs one command. Returns a description of the failure, or None."""
    try:
        status, printed = run(command, environment)
    except subprocess.TimeoutExpired:
        return "did not exit"
    if (status != 0) != ("fails" in markers):
        return "\n".join([f"exited with status {status}", *printed])
    if shown[-1:] == ["..."]:
        shown = outline(shown)
        printed = outline(printed)[: len(shown)]
    elif "output varies" in markers:
        shown, printed = outline(shown), outline(printed)
    if shown != printed:
        return "\n".join(["the output differs", *difflib.unified_diff(shown, printed, "shown", "actual", lineterm="")])
    return None


def check(command, shown, markers, environment):
    """Like `check_once`, but repeats a failing command if its block is marked with `repeat`."""
    deadline = time.monotonic() + REPEAT_TIMEOUT_S
    failure = check_once(command, shown, markers, environment)
    while failure and "repeat" in markers and time.monotonic() < deadline:
        time.sleep(0.2)
        failure = check_once(command, shown, markers, environment)
    return failure


class Shell:
    """The state that the examples of one page share: variables, ports, and the brokers that run in the background."""

    def __init__(self, playground, started, cleanup):
        self.environment = dict(playground.environment)
        self.ports = collections.defaultdict(free_port, playground.ports)
        self.started = started
        self.cleanup = cleanup
        # The `kill` commands from the banner of the page's playground cluster, by signal.
        self.kill_commands = {}

    def serve(self, flags):
        """Starts a broker that runs until the end of the page."""
        words = ["serve", "--disk-reserve", "64MiB", *flags, *LONG_SESSION]
        return self.cleanup.enter_context(self.started(*words, environment=self.environment))

    def start_cluster(self):
        """Starts a playground of three nodes, whose ports replace 9092, 9094 and 9096 from now on."""
        port = free_port(9)
        flags = ["--playground", "--nodes", "3", "--listen", f"127.0.0.1:{port}", "--admin", f"127.0.0.1:{port + 6}"]
        cluster = self.serve(flags)
        self.kill_commands = {name: cluster.shown(rf"(kill -{name} \d+)\s") for name in ("9", "USR1")}
        self.ports |= {9092: port, 9094: port + 2, 9096: port + 4}

    def localize(self, text):
        """Replaces the ports and the process IDs that a page shows with those of this test."""
        text = re.sub(r"(?<=127\.0\.0\.1:)\d+", lambda found: str(self.ports[int(found[0])]), text)
        for name, command in self.kill_commands.items():
            text = re.sub(rf"kill -{name} \d+", command, text)
        return text

    def run_block(self, body, markers):
        """Yields each command of a block with its failure, or None."""
        if "cluster" in markers:
            self.start_cluster()

        for example in EXAMPLE.finditer(self.localize(body)):
            command = re.sub(r"\\\n *", "", example["command"])
            if variable := re.fullmatch(r"export (\w+)=(\S+)", command):
                self.environment[variable[1]] = variable[2]
            elif background := re.fullmatch(r"tailwater serve (.*) &", command):
                broker = self.serve(shlex.split(Template(background[1]).substitute(self.environment)))
                # Its data is temporary, and the last nodes of a cluster would wait for a controller before they stop.
                self.cleanup.callback(broker.kill)
                broker.shown(r"(.*)\n")
                yield command, None
            else:
                yield command, check(command, example["output"].splitlines(), markers, self.environment)


def run_page(page, shell):
    """Runs a page's examples in order. Yields a name and a failure (or None) for each command and each invalid block."""
    text = page.read_text().replace("/tmp/tutorial", f"{shell.environment['TMPDIR']}/tutorial")
    for block in BLOCK.finditer(text):
        if block["language"] == "mermaid":
            continue

        line = text.count("\n", 0, block.start()) + 1
        marker = block["marker"] or ""
        markers = set(marker.split("; ")) - {""}
        if marker.startswith("skip, "):
            print(f"SKIP line {line}: {marker.removeprefix('skip, ')}", flush=True)
        elif marker.startswith("file, "):
            Path(marker.removeprefix("file, ")).write_text(shell.localize(block["body"]))
        elif not markers <= MARKERS:
            yield f"line {line}", f"unknown marker {marker!r}"
        elif block["language"] != "console" or not block["body"].startswith("$ "):
            yield f"line {line}", "not a console example, and not marked with <!-- test: skip, REASON -->"
        else:
            yield from shell.run_block(block["body"], markers)


@pytest.fixture(scope="module")
def playground(work_dir):
    """The playground broker, which all pages share."""
    with work_dir("readme") as work:
        (work / "tailwater").symlink_to(BINARY)
        ports = {9092: free_port(), 8082: free_port()}
        admin, registry, analytics = (free_address() for _ in range(3))
        cli = Cli("Tailwater", f"127.0.0.1:{ports[9092]}", f"{work}/config")
        cli.environment |= {
            "TAILWATER_LOG": "error",
            "TAILWATER_REGISTRY_URL": f"http://{registry}",
            "TAILWATER_ANALYTICS_URL": f"http://{analytics}",
        }
        # The examples' `python3` is this one, which has confluent-kafka.
        path = os.pathsep.join([str(work), str(Path(sys.executable).parent), os.environ["PATH"]])
        environment = {
            **cli.environment,
            "TAILWATER_ADMIN_URL": admin,
            "PATH": path,
            "NO_COLOR": "1",
            "TMPDIR": str(work),
        }

        words = [
            "serve",
            "--playground",
            "--disk-reserve",
            "64MiB",
            "--shards",
            "2",
            "--listen",
            cli.address,
            "--admin",
            admin,
        ]
        words += ["--registry", registry, "--http", f"127.0.0.1:{ports[8082]}", "--analytics", analytics]
        with Foreground(work / "playground.log", words, environment=cli.environment) as broker:
            wait_for_port(broker.process, cli.address)
            wait_until(
                "the demo topic has records", lambda: cli.start("consume", "orders").communicate()[0].count(b"\n") >= 5
            )
            wait_until(
                "the demo topic is indexed", lambda: cli.start("indexes", "status", "demo", "--wait").wait() == 0
            )
            wait_until("the demo view has rows", lambda: cli.start("views", "get", "sales", "lamp").wait() == 0)
            yield Playground(environment, ports)


def test_the_book_lists_tutorials():
    assert TUTORIALS


@pytest.mark.parametrize("page", ["README.md", *(f"docs/{tutorial}" for tutorial in TUTORIALS)])
def test_examples_print_what_the_page_shows(playground, started, cleanup, report, page):
    results = run_page(ROOT / page, Shell(playground, started, cleanup))
    count = 0
    for name, failure in results:
        report(name, failure is None, failure)
        count += 1
    assert count or page != "README.md", "the README has no examples"
