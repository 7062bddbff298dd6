"""The tests of a module share one broker, which enforces ACLs on its SASL listener."""

import pytest

from system.harness.accessibility import check_page, set_theme
from system.harness.browser import Browser
from system.harness.cli import BINARY
from system.harness.ports import free_address, wait_for_port
from system.harness.process import Process
from system.harness.visitor import Visitor
from system.harness.waiting import wait_until


class Site:
    """A broker, a console without sign-in (`open`), one with (`secured`), and a browser."""

    def __init__(self, broker, browser, screenshots):
        self.broker = broker
        self.browser = browser
        self.screenshots = screenshots
        self.cli = broker.cli
        self.admin = broker.node.admin if broker.is_tailwater else None
        self.log = broker.work / "consoles.log"
        wait_until("the broker has started", lambda: self.cli.start("topics", "list").wait() == 0)

        self.open = Visitor(self.start_console(broker.bootstrap))
        self.secured = self.start_console(broker.sasl_bootstrap, "-X", "security.protocol=SASL_PLAINTEXT")
        self.create("orders", 3)
        self.cli.run(
            "produce",
            "orders",
            "-f",
            "%k %v",
            stdin="".join(f'k{n} {{"n":{n},"odd":{n % 2}}}\n' for n in range(300)).encode(),
        )
        self.cli.run("consume", "orders", "-G", "billing")

    def start_console(self, bootstrap, *flags):
        """Starts a console in its own process, and returns its address."""
        address = free_address()
        admin = ["--console-admin", self.admin] if self.admin else []
        console = Process(self.log)
        self.broker.processes.append(console)
        console.spawn(
            BINARY,
            "services",
            "--services",
            "console",
            "--console",
            address,
            "--console-messages",
            "-b",
            bootstrap,
            *admin,
            *flags,
        )
        wait_for_port(console.process, address)
        return address

    def create(self, topic, partitions):
        self.open.change("create-topic", topic=topic, partitions=partitions)
        self.open.shows(f"/messages?topic={topic}", "There are no messages")

    def add_user(self, user):
        self.open.change("set-password", user=user, password="secret")
        self.open.shows("/security", f">{user}</td>")

    def visit(self, path):
        return self.browser.open(f"http://{self.open.address}{path}")

    def inspect(self, name):
        """Checks that the browser's page is accessible and fits on a phone. Saves pictures of it if asked to."""
        check_page(self.browser)
        for theme in ("light", "dark") if self.screenshots else ():
            set_theme(self.browser, theme)
            self.browser.screenshot(self.screenshots / f"{name}-{theme}.png")


@pytest.fixture(scope="module")
def shared_site(unstarted_broker, pytestconfig):
    broker = unstarted_broker.enable_acls()
    if broker.is_tailwater:
        broker.node.shards = 2
        broker.memory = "512MiB"
    with Browser() as browser:
        yield Site(broker.start(), browser, pytestconfig.getoption("screenshots"))


@pytest.fixture
def site(shared_site):
    """The shared `Site`. A script error or a violation of the content security policy fails the test."""
    shared_site.browser.problems.clear()
    yield shared_site
    assert not shared_site.browser.problems


@pytest.fixture
def own_console(work, started, cleanup):
    """A function that starts another Tailwater with the console as its service. Returns the console's and the broker's address."""

    def start(*flags, services="console"):
        words = ["serve", "--data-dir", work / "data", "--shards", 1, "--wal-size", "32MiB", "--disk-reserve", "64MiB"]
        listen = [] if "--listen" in flags else ["--listen", free_address()]
        console = free_address()
        broker = cleanup.enter_context(started(*words, *listen, "--services", services, "--console", console, *flags))
        return console, broker.address()

    return start
