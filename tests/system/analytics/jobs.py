"""The fixture `jobs`."""

import duckdb

from system.harness.deployment import unique

# A record in Confluent's wire format whose schema does not exist.
UNDECODABLE = b"\0\0\0\x7f\x7fpayload"


def orders(*bounds):
    return [{"id": number} for number in range(*bounds)]


class Jobs:
    """Parquet sinks and indexes, which are deleted at the end of the test."""

    def __init__(self, service, cleanup):
        self.service, self.broker, self.cleanup = service, service.broker, cleanup

    def sink_spec(self, topic, interval_ms=100, **settings):
        name = unique("sink")
        return {
            "name": name,
            "topic": topic,
            "sink": {"parquet": str(self.broker.work / name), "commit_interval_ms": interval_ms},
            **settings,
        }

    def index_spec(self, topic, **settings):
        return {"name": unique("index"), "topic": topic, "index": {}, **settings}

    def create(self, spec, user=None):
        path = "/v1/sinks" if "sink" in spec else "/v1/indexes"
        self.service.request("POST", path, spec, user).ok(201)
        self.cleanup.callback(self.service.request, "DELETE", f"{path}/{spec['name']}", user=self.service.root)
        return spec["name"]

    def act(self, name, action, body=None):
        return self.service.request("POST", f"/v1/sinks/{name}/{action}", body).ok()

    def ids(self, name):
        return [
            row[0]
            for row in duckdb.sql(f"SELECT id FROM '{self.broker.work / name}/**/*.parquet' ORDER BY id").fetchall()
        ]

    def assert_delivered(self, name, ids, **options):
        job = self.service.wait_until_caught_up("sinks", name, **options)
        assert self.ids(name) == list(ids)
        return job["status"]
