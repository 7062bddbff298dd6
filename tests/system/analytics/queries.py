"""The fixture `queries`."""

import json
import re

from system.harness.waiting import wait_until
from system.harness.web import open_request

ENDLESS = "SELECT sum(value % 7) FROM range(1000000000000000)"


class Queries:
    """A client for SQL over HTTP. Open responses are closed at the end of the test."""

    def __init__(self, service, cleanup):
        self.service, self.broker, self.cleanup = service, service.broker, cleanup

    def query(self, sql, user=None, **options):
        print(sql[:200])
        return self.service.request("POST", "/v1/query", {"sql": sql, **options}, user)

    def rows(self, sql, **options):
        return self.query(sql, **options).ok()["rows"]

    def column(self, sql, **options):
        return [value for (value,) in self.rows(sql, **options)]

    def open(self, sql, user=None, **options):
        """Returns the response before its body is read."""
        return self.cleanup.enter_context(
            open_request("POST", f"{self.service.url}/v1/query", {"sql": sql, **options}, user=user)
        )

    def events(self, sql, **options):
        return map(json.loads, self.open(sql, events=True, **options))

    def wait_for_metric(self, name, value):
        def current():
            metrics = self.service.request("GET", "/metrics", user=self.service.root).body.decode()
            return int(re.search(rf"^tailwater_analytics_{name} (\d+)", metrics, re.MULTILINE)[1])

        wait_until(f"{name} is {value}", lambda: current() == value)

    def assert_rejected(self, code, *queries, **options):
        for sql in queries:
            self.query(sql, **options).rejected(code)
