"""The services process and its supervision."""

import contextlib
import os
import signal
import socket
import threading
from pathlib import Path

from system.harness.foreground import SMALL, refused, serve
from system.harness.ports import free_port
from system.harness.services import services_process
from system.harness.waiting import wait_until
from system.harness.web import get

CONSOLE = ["--services", "console", "--console", "127.0.0.1:0"]


def has_exited(pid):
    try:
        return Path(f"/proc/{pid}/stat").read_text().split()[2] == "Z"
    except OSError:
        return True


def test_child_is_isolated_restarted_and_stopped(work, started):
    cpus = os.sched_getaffinity(0)
    with started(
        *serve(work, *CONSOLE, "--admin", "127.0.0.1:0", "--cpus", min(cpus), "--log-format", "json")
    ) as broker:
        console, child = broker.url("console"), services_process(broker)
        assert "Tailwater" in get(console) and console in get(broker.url("admin"))
        assert os.getpriority(os.PRIO_PROCESS, child) == max(10, os.getpriority(os.PRIO_PROCESS, 0))
        assert os.sched_getaffinity(child) == (cpus - {min(cpus)} or cpus)
        scores = [int(Path(f"/proc/{pid}/oom_score_adj").read_text()) for pid in (broker.process.pid, child)]
        assert scores[1] == min(max(scores[0], 0) + 500, 1000), scores
        files = [os.path.realpath(link) for link in Path(f"/proc/{child}/fd").iterdir()]
        assert not any(str(work / "data") in name or "io_uring" in name for name in files), files
        for _ in range(3):
            os.kill(child, signal.SIGKILL)
            child = services_process(broker, other_than=child)
        exits = broker.events("services process exited")
        assert [event["restart_in_ms"] for event in exits] == [100, 200, 400] and "SIGKILL" in exits[0]["status"], exits
        # The port is the same, although it was chosen by the kernel. Ctrl-C reaches the child too.
        os.kill(child, signal.SIGINT)
        assert "Tailwater" in get(console)
        broker.cli().run("produce", "t", "x")
        broker.stop()
        assert has_exited(child) and broker.events("services process") == exits
        assert broker.events("counters since startup")[0]["level"] == "INFO"


def test_child_exits_when_the_broker_is_killed(work, started):
    with started(*serve(work, *CONSOLE)) as broker:
        console, child = broker.url("console"), services_process(broker)
        # The child is slow to exit, and still has the port when the broker restarts.
        os.kill(child, signal.SIGSTOP)
        broker.kill()
        threading.Timer(0.5, os.kill, (child, signal.SIGCONT)).start()
        with started(*serve(work, "--services", "console", "--console", console.removeprefix("http://"))) as restarted:
            assert "Tailwater" in get(restarted.url("console"))
        wait_until("the child has exited", lambda: has_exited(child))


def test_hung_child_is_killed_at_shutdown(work, started):
    with started(*serve(work, *CONSOLE, "--log-format", "json")) as broker:
        broker.url("console")
        child = services_process(broker)
        os.kill(child, signal.SIGSTOP)
        broker.stop()
        assert has_exited(child) and broker.events("killing the services process")


def test_invalid_settings_fail_before_the_broker_starts(work):
    refused(serve(work, "--services", "console,registy"), "unknown service `registy`; the services are: console")
    with socket.create_server(("127.0.0.1", 0)) as busy:
        address = f"127.0.0.1:{busy.getsockname()[1]}"
        for words in (serve(work), ["services", "-b", "127.0.0.1:1"]):
            refused(
                [*words, "--services", "console", "--console", address],
                f"console service on {address}: Address already in use.*--console",
            )
    refused(serve(work, *CONSOLE, "--console-tls-cert", work / "none.pem"), "console-tls-cert.*none.pem")
    refused(serve(work, *CONSOLE, "--console-admin", "ftp://a:1"), "console-admin.*http, https")
    refused(serve(work, *CONSOLE, "--services-listener", "OTHER"), "one of the listeners: PLAINTEXT")
    refused(serve(work, "--log-format", "xml"), "text, json")
    assert not (work / "data").exists()


def test_unsafe_settings_are_refused(work, started, certificates):
    ca, certificate, key = certificates
    public = ["--services", "console", "--console", "0.0.0.0:0"]
    refused(serve(work, *public), "without signing in.*--console-allow-insecure")
    refused(serve(work, *public, "--listen", "0.0.0.0:0", "--advertise", "localhost:1"), "without signing in")
    plain = ["-X", "security.protocol=SASL_PLAINTEXT", "-X", "sasl.mechanism=PLAIN"]
    refused(["services", *CONSOLE, "-b", "broker.invalid:1", *plain], "PLAIN.*unencrypted")
    refused(serve(work, *CONSOLE, "--console-hosts", "proxy:443"), "console-hosts.*without a scheme or port")
    refused(serve(work, *public, "--listen", "SASL_PLAINTEXT://127.0.0.1:0"), "passwords.*--console-tls-cert")
    refused(
        ["services", *public, "-b", "127.0.0.1:1", "-X", "security.protocol=SASL_PLAINTEXT"],
        "passwords.*--console-tls-cert",
    )
    tls = ["--tls-cert", certificate, "--tls-key", key]
    mutual = ["--listen", f"SSL://127.0.0.1:{free_port()},PLAINTEXT://127.0.0.1:0", *tls, "--tls-client-ca", ca]
    refused(serve(work, *CONSOLE, *mutual), "requires client certificates")
    refused(serve(work, *CONSOLE, *mutual, "--services-listener", "ssl"), "requires a client certificate")
    refused(
        serve(work, *CONSOLE, "--listen", "SSL://127.0.0.1:0", "--advertise", "other.invalid:1", *tls),
        "cannot verify.*other.invalid",
    )
    # Only the listener with TLS has a certificate to verify, so the error shows which one was chosen.
    both = f"SASL_PLAINTEXT://127.0.0.1:{free_port()},SASL_SSL://127.0.0.1:{free_port()}"
    advertised = "SASL_PLAINTEXT://localhost:1,SASL_SSL://other.invalid:2"
    refused(
        serve(work, *CONSOLE, "--listen", both, "--advertise", advertised, *tls), "cannot verify.*listener SASL_SSL"
    )
    identity = [
        "-X",
        "security.protocol=SSL",
        "-X",
        f"ssl.certificate.location={certificate}",
        "-X",
        f"ssl.key.location={key}",
    ]
    refused(["services", "-b", "127.0.0.1:1", *identity], "owner of the client certificate")
    with started(
        *serve(work, *CONSOLE, "--secure", "--console-tls-cert", certificate, "--console-tls-key", key)
    ) as broker:
        assert broker.url("console").startswith("https://") and "Tailwater" in get(broker.url("console"), ca)


def test_runs_alone(work, started):
    with started(*serve(work)) as broker, started("services", "-b", broker.address(), *CONSOLE) as services:
        assert "Tailwater" in get(services.url("console"))
        services.stop()


def test_playground_console_moves_to_a_free_port(started):
    with contextlib.ExitStack() as stack:
        # If this fails, another program has the port, which serves as well.
        with contextlib.suppress(OSError):
            stack.enter_context(socket.create_server(("127.0.0.1", 8080)))
        playground = stack.enter_context(
            started("serve", "--playground", "--listen", "127.0.0.1:0", "--admin", "127.0.0.1:0", *SMALL)
        )
        assert not playground.url("console").endswith(":8080") and "Tailwater" in get(playground.url("console"))


def test_playground_console_outlives_node_1(started):
    port = free_port(9)
    flags = [
        "--listen",
        f"127.0.0.1:{port}",
        "--admin",
        f"127.0.0.1:{port + 6}",
        "--console",
        "127.0.0.1:0",
        "--disk-reserve",
        "64MiB",
    ]
    with started(
        "serve", "--playground", "--nodes", 3, *flags, "--set", "broker.session.timeout.ms=5000"
    ) as playground:
        console, child = playground.url("console"), services_process(playground)
        os.kill(int(playground.shown(r"kill -9 (\d+) ")), signal.SIGKILL)
        playground.shown(r"(node 1 exited)")

        def shows_topics():
            # The console reports an error until the other nodes have taken over.
            with contextlib.suppress(OSError):
                return "orders" in get(f"{console}/topics")
            return False

        wait_until("the console shows the topics", shows_topics)
        playground.stop()
        assert has_exited(child)
