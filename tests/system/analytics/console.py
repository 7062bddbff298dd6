"""Clients of the console's analytics pages. $SCREENSHOTS names a directory for pictures."""

import os

from system.harness.accessibility import check_page
from system.harness.visitor import Visitor, field
from system.harness.web import authority


def sign_in(service, user):
    name, password = user.split(":")
    return Visitor(authority(service.urls["console"])).sign_in(name, password=password, mechanism="SCRAM-SHA-256")


def query(visitor, sql, status=200):
    return visitor.get("/query", status, {"csrf": field(visitor.get("/topics"), "csrf"), "sql": sql})


class Console:
    """A browser tab with the session of a `Visitor`."""

    def __init__(self, service, visitor, browser):
        self.service, self.browser = service, browser
        name, value = visitor.cookie.split("=", 1)
        browser.call("Network.setCookie", name=name, value=value, url=service.console)

    def visit(self, path):
        return self.browser.open(self.service.console + path)

    def expect(self, name, text):
        self.browser.wait_for(text)
        assert self.browser.evaluate("document.querySelector('#injected') === null")
        assert self.browser.problems == []
        check_page(self.browser)
        if directory := os.environ.get("SCREENSHOTS"):
            self.browser.screenshot(f"{directory}/{name}.png")

    def change(self, form, notice, **values):
        self.browser.click(f"[data-open={form}], [formaction*={form}]")
        if values:
            self.expect(form, "Review")
            self.browser.submit(f"#{form} form", **values)
        self.browser.submit("#review form")
        self.browser.wait_for(notice, "#notice")
