"""The console's queries, jobs and search, in Chromium and over plain HTTP. $SCREENSHOTS names a directory for pictures."""
import os

import harness
from browser import Browser
from stack import authority
from visitor import MARKUP, Visitor, field


def sign_in(service, user):
    name, password = user.split(":")
    return Visitor(authority(service.console)).sign_in(name, password=password, mechanism="SCRAM-SHA-256")


def query(visitor, sql, status=200):
    return visitor.get("/query", status, {"csrf": field(visitor.get("/topics"), "csrf"), "sql": sql})


class Console(harness.Case):
    is_secured = True
    service_flags = ["--console-messages"]

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.produce(cls.topic(name="orders"), [{"customer": "alice", "item": MARKUP, "price": 10}, {"customer": "bob", "item": "lamp", "price": 250}])
        cls.visitor = sign_in(cls.service, cls.root)
        cls.browser = cls.enterClassContext(Browser())
        name, value = cls.visitor.cookie.split("=", 1)
        cls.browser.call("Network.setCookie", name=name, value=value, url=cls.service.console)
        cls.browser.call("Emulation.setDeviceMetricsOverride", width=1280, height=720, deviceScaleFactor=1, mobile=False)

    def visit(self, path):
        return self.browser.open(self.service.console + path)

    def expect(self, name, text):
        self.browser.wait_for(text)
        self.assertTrue(self.browser.evaluate("document.querySelector('#injected') === null"))
        self.assertEqual(self.browser.problems, [])
        if directory := os.environ.get("SCREENSHOTS"):
            self.browser.screenshot(f"{directory}/{name}.png")

    def change(self, form, notice, **values):
        self.browser.click(f"[data-open={form}], [formaction*={form}]")
        if values:
            self.expect(form, "Review")
            self.browser.submit(f"#{form} form", **values)
        self.browser.submit("#review form")
        self.browser.wait_for(notice, "#notice")

    def test_query_shows_rows_as_text_and_errors_with_their_position(self):
        self.assertIn("orders", self.visit("/query"))
        self.browser.submit("#query", sql="SELECT * FROM orders")
        self.expect("query", MARKUP)
        self.browser.submit("#query", sql="SELECT item,\nprize FROM orders")
        self.expect("query-error", "prize FROM orders\n^")

    def test_query_result_is_limited(self):
        topic = self.topic()
        self.produce(topic, ({"n": n} for n in range(1001)))
        self.assertIn("cut off after 1,000 rows", query(self.visitor, f"SELECT n FROM {topic}"))
        self.assertRegex(query(self.visitor, f"SELECT repeat('<', 2001) AS s FROM {topic} LIMIT 300"), r"cut off after 2\d\d rows")

    def test_index_is_created_and_searched(self):
        self.visit("/indexes")
        self.change("create-job", "Created index words.", name="words", topic="orders", fields="customer, item")
        self.service.wait_until_caught_up("indexes", "words", user=self.root)
        self.expect("indexes", "words")
        self.visit("/messages?topic=orders")
        self.browser.submit("form.controls", match="index", filter="customer:alice", partition="0")
        self.expect("search", "1 message of 1 found")
        self.assertIn(MARKUP, self.browser.text(".record"))

    def test_sink_is_created_repaired_paused_and_deleted(self):
        topic = self.topic()
        self.produce(topic, [{"n": 1}, {"n": 2}, {"n": 3}, MARKUP])
        self.visit("/sinks")
        self.change("create-job", "Created sink lake.", name="lake", topic=topic, format="delta", location=f"{self.work}/lake", commit_interval_ms="100")
        self.service.wait_for_state("sinks", "lake", "failed", user=self.root)
        self.visit("/sink?name=lake")
        self.expect("sink", "offset 3")
        self.change("set-job-policy", "Set the error policy", on_error="skip")
        self.service.wait_until_caught_up("sinks", "lake", user=self.root)
        self.change("pause-job", "Paused sink lake.")
        self.change("resume-job", "Resumed sink lake.", deleted="fail")
        self.change("delete-job", "Deleted sink lake.")
        self.assertIn("There are no sinks", self.browser.text())

    def test_requests_run_as_the_user_and_need_a_csrf_token(self):
        stranger = sign_in(self.service, self.user("stranger"))
        self.assertNotIn("lamp", query(stranger, "SELECT * FROM orders"))
        stranger.change("create-job?kind=index", 403, name="stolen", topic="orders")
        self.assertNotIn("lamp", self.visitor.get("/query?sql=SELECT+*+FROM+orders"))
        self.visitor.get("/query", 403, {"sql": "SELECT 1"})


class WithoutMessages(harness.Case):
    def test_nothing_shows_record_contents(self):
        visitor, topic = Visitor(authority(self.service.console)), self.topic()
        self.produce(topic, [{"n": 1}, {"n": 2}, {"n": 3}, "confidential"])
        self.assertIn("--console-messages", query(visitor, f"SELECT * FROM {topic}", 403))
        visitor.get(f"/messages?topic={topic}&match=index&filter=n:1", 403)
        self.service.request("POST", "/v1/sinks", {"name": "lake", "topic": topic, "sink": {"parquet": f"{self.work}/lake"}})
        self.service.wait_for_state("sinks", "lake", "failed", "offset 3")
        self.assertNotIn("offset 3", visitor.get("/sink?name=lake"))
