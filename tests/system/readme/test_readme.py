#!/usr/bin/env python3
"""Runs the examples of README.md and of the tutorials, in the order of the book, against a playground broker.

  tests/clients/readme

Each `$ ` line of a `console` block must exit with status 0 and print exactly the lines shown below it. An HTML
comment on the line before a block changes that:

  <!-- test: output varies -->   only the exit status, the presence of output and table headers are checked
  <!-- test: cluster -->         the block runs against a new playground cluster, and `kill -9 PID` kills its node 1
  <!-- test: skip, REASON -->    the block is not run

Output that ends with the line `...` varies, and may have further tables. Any other code block is a failure. An `export`
lasts until the end of its page, and so does a broker that is started with `&`. The ports of 127.0.0.1
are replaced with free ones, and /tmp/tutorial with a temporary directory.

Uses the binary of tests/broker-bin, built with --features full. The last line of output is 'N passed, N failed'.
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
import tempfile
import tty
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from string import Template

HERE = Path(__file__).resolve().parent
sys.path[:0] = [str(HERE / "python")]
import brokers  # noqa: E402

# Importing `cli` would otherwise select the default edition.
brokers.binary("--features", "full")
from cli import BINARY, Cli  # noqa: E402
from waiting import wait_until  # noqa: E402

ROOT = HERE.parents[1]
PYTHON = Path(os.environ.get("CLIENTS_DIR") or Path.home() / ".cache" / "tailwater-clients") / "python/venv/bin/python"
BLOCK = re.compile(r"^(?:<!-- test: (?P<marker>[^\n]*) -->\n)? *```(?P<language>[^\n]*)\n(?P<body>.*?)^ *```$", re.M | re.S)
# A busy test machine must not cause fencing. A killed process is still noticed at once.
LONG_SESSION = ["--set", "broker.session.timeout.ms=5000"]
TABLE_HEADER = re.compile(r"[A-Z][A-Z0-9_]*( +[A-Z][A-Z0-9_]*)+")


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
    process = subprocess.Popen(["bash", "-o", "pipefail", "-c", command], cwd=ROOT, env=environment, start_new_session=True, **streams)
    os.close(child_side)
    with ThreadPoolExecutor(1) as reader:
        output = reader.submit(read_all, terminal)
        try:
            process.wait(timeout=120)
        except (subprocess.TimeoutExpired, KeyboardInterrupt):
            os.killpg(process.pid, signal.SIGKILL)
            raise
    os.close(terminal)
    return process.returncode, [line.rstrip() for line in output.result().splitlines()]


def outline(lines):
    """Returns the part of varying output that must still match: whether there is any, and its table headers."""
    return ["(output)"] * bool(lines) + [" ".join(line.split()) for line in lines if TABLE_HEADER.fullmatch(line)]


def check(command, shown, varies, environment):
    """Runs one command. Returns a description of the failure, or None."""
    try:
        status, printed = run(command, environment)
    except subprocess.TimeoutExpired:
        return "did not exit"
    if status != 0:
        return "\n".join([f"exited with status {status}", *printed])
    if shown[-1:] == ["..."]:
        shown = outline(shown)
        printed = outline(printed)[: len(shown)]
    elif varies:
        shown, printed = outline(shown), outline(printed)
    if shown != printed:
        return "\n".join(["the output differs", *difflib.unified_diff(shown, printed, "shown", "actual", lineterm="")])
    return None


def run_block(body, varies, environment, background):
    """Yields each command of a block with its failure, or None. Adds to `environment` and to the ExitStack `background`."""
    for example in re.split(r"^\$ ", body, flags=re.M)[1:]:
        command, *shown = example.splitlines()
        if variable := re.fullmatch(r"export (\w+)=(\S+)", command):
            environment[variable[1]] = variable[2]
        elif started := re.fullmatch(r"tailwater serve (.*) &", command):
            flags = shlex.split(Template(started[1]).substitute(environment))
            broker = background.enter_context(serve(flags + LONG_SESSION, environment, subprocess.PIPE))
            # Its data is temporary, and the last nodes of a cluster would wait for a controller before they stop.
            background.callback(broker.kill)
            yield command, None if broker.stdout.readline() else "exited without printing its banner"
        else:
            yield command, check(command, shown, varies, environment)


@contextlib.contextmanager
def serve(flags, environment, stdout):
    words = [str(BINARY), "serve", "--disk-reserve", "64MiB", *flags]
    process = subprocess.Popen(words, env=environment, stdin=subprocess.DEVNULL, stdout=stdout)
    try:
        yield process
    finally:
        # SIGTERM lets the playground delete its data directory.
        process.terminate()
        try:
            process.wait(timeout=60)
        finally:
            process.kill()


def run_cluster_block(body, environment, background):
    """Like `run_block`, against a playground of three nodes."""
    port = brokers.free_port(9)
    flags = ["--nodes", "3", "--listen", f"127.0.0.1:{port}", "--admin", f"127.0.0.1:{port + 6}"]
    with serve(["--playground", *flags, *LONG_SESSION], environment, subprocess.PIPE) as cluster:
        kill = next(filter(None, (re.search(r"kill -9 \d+", line.decode()) for line in cluster.stdout)), None)
        if not kill:
            yield "the playground cluster", "it exited without printing how to kill a node"
            return
        body = re.sub(r":(909[246])\b", lambda found: f":{port + int(found[1]) - 9092}", body)
        yield from run_block(re.sub(r"kill -9 \d+", kill[0], body), False, environment, background)


def run_page(page, ports, environment, background):
    """Runs a page's examples in order. Yields a name and a failure (or None) for each command and each invalid block."""
    text = page.read_text().replace("/tmp/tutorial", f"{environment['TMPDIR']}/tutorial")
    for block in BLOCK.finditer(text):
        line = text.count("\n", 0, block.start()) + 1
        marker = block["marker"] or ""
        if marker.startswith("skip, "):
            print(f"SKIP line {line}: {marker.removeprefix('skip, ')}", flush=True)
        elif marker not in ("", "output varies", "cluster"):
            yield f"line {line}", f"unknown marker {marker!r}"
        elif block["language"] != "console" or not block["body"].startswith("$ "):
            yield f"line {line}", "not a console example, and not marked with <!-- test: skip, REASON -->"
        elif marker == "cluster":
            yield from run_cluster_block(block["body"], environment, background)
        else:
            body = re.sub(r"(?<=127\.0\.0\.1:)\d+", lambda found: str(ports[int(found[0])]), block["body"])
            yield from run_block(body, marker == "output varies", environment, background)


def results(playground_ports, environment):
    """Like `run_page`, for all pages."""
    tutorials = re.findall(r"\((tutorials/.+)\)", (ROOT / "docs/SUMMARY.md").read_text())
    if not tutorials:
        yield "docs/SUMMARY.md", "lists no tutorials"
    for page in ["README.md", *(f"docs/{each}" for each in tutorials)]:
        print(f"== {page}", flush=True)
        ports = collections.defaultdict(brokers.free_port, playground_ports)
        with contextlib.ExitStack() as background:
            yield from run_page(ROOT / page, ports, dict(environment), background)


def main():
    if not PYTHON.exists():
        raise SystemExit(f"{PYTHON} is missing: run `tests/clients/run install`")
    passed = failed = 0
    with tempfile.TemporaryDirectory() as work:
        port = brokers.free_port()
        address, admin = f"127.0.0.1:{port}", f"127.0.0.1:{brokers.free_port()}"
        Path(work, "tailwater").symlink_to(Path(BINARY).resolve())
        cli = Cli("Tailwater", address, f"{work}/config")
        cli.environment["TAILWATER_LOG"] = "error"
        registry, http_port = f"127.0.0.1:{brokers.free_port()}", brokers.free_port()
        cli.environment["TAILWATER_REGISTRY_URL"] = f"http://{registry}"
        flags = ["--listen", address, "--admin", admin, "--shards", "2", "--registry", registry, "--http", f"127.0.0.1:{http_port}"]
        analytics = f"127.0.0.1:{brokers.free_port()}"
        flags += ["--analytics", analytics]
        cli.environment["TAILWATER_ANALYTICS_URL"] = f"http://{analytics}"
        path = os.pathsep.join([work, str(PYTHON.parent), os.environ["PATH"]])
        environment = {**cli.environment, "TAILWATER_ADMIN_URL": admin, "PATH": path, "NO_COLOR": "1", "TMPDIR": work}
        with serve(["--playground", *flags], cli.environment, subprocess.DEVNULL) as broker:
            brokers.wait_port(broker, address)
            wait_until("the demo topic has records", lambda: cli.start("consume", "orders").communicate()[0].count(b"\n") >= 5)
            wait_until("the demo topic is indexed", lambda: cli.start("indexes", "status", "demo", "--wait").wait() == 0)
            wait_until("the demo view has rows", lambda: cli.start("views", "get", "sales", "lamp").wait() == 0)
            for name, failure in results({9092: port, 8082: http_port}, environment):
                passed, failed = passed + (not failure), failed + bool(failure)
                print(f"FAIL {name}: {failure}" if failure else f"PASS {name}", flush=True)
    print(f"{passed} passed, {failed} failed")
    return failed > 0 or passed == 0


if __name__ == "__main__":
    sys.exit(main())
