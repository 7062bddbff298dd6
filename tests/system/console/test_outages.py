"""No page and no command gives assurance while writes fail, and no page goes stale unmarked."""

import contextlib
import re
import subprocess

import pytest

from system.harness.cluster import Cluster
from system.harness.metrics import Scrape
from system.harness.visitor import Visitor
from system.harness.waiting import wait_until

pytestmark = pytest.mark.brokers("standalone")

NO_CONTROLLER = "no active controller: writes fail"


class SmallCluster(Cluster):
    shapes = ((None, 1),)


class Users:
    """The console and the command line at node 1, for an administrator and for a user who may only read `orders`."""

    def __init__(self, site, cluster):
        self.node = cluster.enable_acls().start().nodes[1]
        self.cli = cluster.cli
        self.cli.environment["TAILWATER_BOOTSTRAP"] = self.node.address
        self.cli.run("topics", "create", "orders", "-p", 3, "-r", 3)
        self.cli.run("produce", "orders", stdin=b"a\nb\nc\n")
        self.cli.run("groups", "reset", "billing", "--topic", "orders", "--to", "end", "-y")

        self.admin = Visitor(site.start_console(self.node.address))
        self.admin.change("set-password", user="alice", password="secret")
        acl = {"principal": "alice", "permission": "ALLOW", "operation": "READ", "pattern": "LITERAL"}
        self.admin.change("create-acl", resource="TOPIC", name="orders", **acl)
        self.admin.change("create-acl", resource="GROUP", name="billing", **acl)

        sasl = ["-X", "security.protocol=SASL_PLAINTEXT"]
        self.limited = Visitor(site.start_console(cluster.sasl_bootstrap, *sasl)).sign_in("alice")
        login = ("sasl.mechanism=SCRAM-SHA-512", "sasl.username=alice", "sasl.password=secret")
        self.as_limited = ["-b", cluster.sasl_bootstrap, *sasl, *(word for line in login for word in ("-X", line))]

    def output(self, *words):
        """Returns a command's exit status, and all that it has printed."""
        process = self.cli.start(*words, stderr=subprocess.STDOUT)
        text = process.communicate(timeout=120)[0].decode()
        return process.returncode, text

    def first_warning(self, *words):
        """Returns a command's first line on standard error, without waiting until its requests time out."""
        with self.cli.start(*words) as process:
            line = process.stderr.readline().decode()
            process.kill()
        return line


@pytest.mark.slow
@pytest.mark.parametrize("failure", ["killed", "paused"])
def test_lost_majority_is_shown_everywhere(site, deploy, failure):
    with deploy(f"majority-{failure}", SmallCluster) as cluster, contextlib.ExitStack() as pauses:
        users = Users(site, cluster)
        browser = site.browser
        browser.open(f"{users.limited.origin}/sign-in")
        browser.submit("form", mechanism="SCRAM-SHA-512", user="alice", password="secret")
        browser.wait_for("In sync.", "main")
        browser.evaluate("document.querySelector('main a').focus({focusVisible: true})")

        for node in cluster.others(users.node):
            node.kill() if failure == "killed" else pauses.enter_context(node.paused())

        # The page that is open changes by itself, although a link has the focus.
        browser.wait_for("Writes fail. Brokers 2, 3 do not respond.", "main")
        site.inspect(f"majority-{failure}")
        site.visit("/topics")

        for visitor in (users.admin, users.limited):
            for path in ("/", "/topics", "/topic?name=orders", "/brokers", "/groups", "/group?name=billing"):
                page = visitor.get(path, None)
                assert "Writes fail. " in page, (path, page)
                assert not re.search("Healthy|In sync|>Running<|lag</dt><dd>0", page), (path, page)

        ready = ["check", "ready", "--in-sync", "--admin", users.node.admin]
        wait_until("the node is not ready", lambda: users.output(*ready)[0] == 2)
        for user in ([], users.as_limited):
            for words, expected in (
                (["check", "cluster"], 2),
                (["check", "brokers", "--running", "1,2,3"], 2),
                (["check", "lag", "billing"], 3),
                (["cluster", "status"], 0),
            ):
                status, text = users.output(*words, *user)
                assert status == expected and NO_CONTROLLER in text, (words, status, text)
        for words in ("info", "topics list", "topics describe orders", "groups lag", "top --once --by group"):
            assert NO_CONTROLLER in users.first_warning(*words.split()), words
        assert "writes may fail" in users.output("top", "--once", "--admin", users.node.admin)[1]

        scrape = Scrape(users.node.admin)
        assert scrape.values("ready") == [0]
        assert not any(map(scrape.values, ("offline_partitions", "under_min_isr_partitions", "active_brokers")))

        if failure == "paused":
            pauses.close()
            users.limited.shows("/", "In sync.")


def test_partitions_that_reject_writes_are_shown_with_a_controller(site, deploy):
    with deploy("minority", SmallCluster) as cluster:
        users = Users(site, cluster)
        ready = ["check", "ready", "--in-sync", "--admin", users.node.admin]
        wait_until("the node is in sync", lambda: users.output(*ready) == (0, "OK - ready\n"))
        users.cli.run("topics", "create", "single", "-p", 3, "-r", 1)
        users.cli.run("topics", "alter", "orders", "-c", "min.insync.replicas=3")
        cluster.nodes[3].kill()

        users.admin.shows("/topic?name=orders", ">Writes fail<")
        users.admin.shows("/", "Writes fail in 3 partitions")
        users.limited.shows("/topics", "writes may fail")
        assert "under_min_isr=U" in users.output("check", "cluster", *users.as_limited)[1]
        wait_until("the offline partition is reported", lambda: "offline partitions: 1" in users.output(*ready)[1])
        assert users.output(*ready)[0] == 2


def test_page_refreshes_beside_the_focus_and_behind_a_dialog(site):
    browser = site.browser
    site.visit("/topics?topics.q=typ")
    browser.evaluate(
        "{ const input = document.querySelector('[type=search]'); input.focus(); input.setSelectionRange(2, 2) }"
    )
    site.create("typed-first", 1)
    browser.wait_for("typed-first", "main")
    assert browser.evaluate("[document.activeElement.value, document.activeElement.selectionStart]") == ["typ", 2]

    browser.click("[data-open=create-topic]")
    browser.call("Input.insertText", text="typed-third")
    site.create("typed-second", 1)
    browser.wait_for("typed-second", "main")
    assert browser.evaluate("document.activeElement.value") == "typed-third"
    browser.click("#create-topic [data-close]")
    wait_until("the button has the focus", lambda: browser.evaluate("document.activeElement.dataset.open"))
    assert browser.evaluate("document.querySelectorAll('#create-topic').length") == 1


def test_page_that_does_not_refresh_is_marked(site):
    browser = site.browser
    assert "does not refresh" in site.visit("/messages?topic=orders")
    assert "does not refresh" not in site.visit("/topics")

    browser.evaluate("getSelection().selectAllChildren(document.querySelector('main table'))")
    browser.wait_for("because text is selected", "#stale")
    site.inspect("stale")
    browser.evaluate("getSelection().removeAllRanges()")
    wait_until("the mark is gone", lambda: browser.evaluate("document.querySelector('#stale').hidden"))
