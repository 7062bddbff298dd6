"""The base class of the SQL tests."""
import json
import re

import harness
from stack import open_request
from waiting import wait_until

ENDLESS = "SELECT sum(value % 7) FROM range(1000000000000000)"


class SqlCase(harness.Case):
    def query(self, sql, user=None, **options):
        return self.service.request("POST", "/v1/query", {"sql": sql, **options}, user)

    def rows(self, sql, **options):
        return self.query(sql, **options).ok()["rows"]

    def column(self, sql, **options):
        return [value for value, in self.rows(sql, **options)]

    def open_query(self, sql, user=None, **options):
        """Returns the response before its body is read."""
        return self.enterContext(open_request("POST", f"{self.service.url}/v1/query", {"sql": sql, **options}, user=user))

    def events(self, sql, **options):
        return map(json.loads, self.open_query(sql, events=True, **options))

    def wait_for_metric(self, name, value):
        def current():
            metrics = self.service.request("GET", "/metrics", user=self.root if self.is_secured else None).body.decode()
            return int(re.search(rf"^tailwater_analytics_{name} (\d+)", metrics, re.MULTILINE)[1])

        wait_until(f"{name} is {value}", lambda: current() == value)
