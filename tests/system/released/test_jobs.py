"""Transforms, pipelines, sinks, a connector and search indexes. A job that lost its position would repeat records."""

import contextlib

import pyarrow.parquet
from deltalake import DeltaTable

from system.analytics.indexes import Indexes
from system.analytics.modules import copying_module
from system.released import catalog
from system.released.brokers import Broker, produce, start_analytics, values, when_running
from system.released.release import ROOT

LAKE, LOG = ROOT / "lake", ROOT / "logs/app.log"
COLUMNS = ("id", "item", "price", "color")


def sink(**settings):
    return {"topic": "orders", "sink": {"commit_interval_ms": 100, **settings}}


JOBS = {
    "transforms/gross": {
        "topic": "orders",
        "on_error": "dead-letter",
        "dead_letter_topic": "rejected",
        "transform": {
            "jq": 'if .value.id == 1 then error("no") else .value = [.value.id, $ENV.TAX] end',
            "env": ["TAX=5"],
            "outputs": ["gross"],
        },
    },
    "transforms/copied": {"topic": "orders", "transform": {"module": copying_module(), "outputs": ["copied"]}},
    "pipelines/lines": {"pipeline": {"source": {"file": {"path": str(LOG)}}, "output": {"topic": "lines"}}},
    "pipelines/generated": {
        "pipeline": {
            "source": {"generator": {"value": "{{i}}", "rate": 100, "count": 3}},
            "output": {"topic": "generated"},
        }
    },
    "pipelines/buffered": {
        "pipeline": {
            "source": {"topics": ["orders"]},
            "steps": [{"jq": "select(.value.id != 2)"}],
            "output": {"lake": {"delta": str(LAKE / "buffered"), "commit_interval_ms": 100}},
        }
    },
    "sinks/parquet": sink(parquet=str(LAKE / "parquet"), partition_by="item"),
    "sinks/delta": sink(delta=str(LAKE / "delta")),
    "sinks/delta_merged": sink(delta=str(LAKE / "delta_merged"), mode="merge"),
    "sinks/iceberg": sink(iceberg=catalog.URL, table="shop.iceberg"),
    "sinks/iceberg_merged": sink(iceberg=catalog.URL, table="shop.iceberg_merged", mode="merge"),
    "indexes/orders": {"topic": "orders", "index": {"vectors": {"field": "vector"}}},
}
# This one is stored as paused.
PAUSED = "transforms/copied"
CONNECTOR = {
    "connector.class": "tailwater.DeltaSink",
    "topics": "orders",
    "location": str(LAKE / "connector"),
    "commit.interval.ms": "100",
}


def rows(table):
    return sorted([row.get(column) for column in COLUMNS] for row in table.to_pylist())


class Jobs:
    def __init__(self, release):
        self.catalog = catalog.Catalog(LAKE, release.clock, release.running)
        self.broker = release.deploy(Broker).start()
        self.service = start_analytics(self.broker)
        self.indexes = Indexes(self.service, contextlib.ExitStack())

    def write_inputs(self, ids, **more):
        orders = [
            {"id": number, "item": ("lamp", "desk")[number % 2], "price": number + 0.5, "vector": [number, 1], **more}
            for number in ids
        ]
        produce(self.broker, "orders", [(f"key {order['id'] % 4}", order) for order in orders])
        with LOG.open("a") as log:
            log.writelines(f"line {number}\n" for number in ids)

    def catch_up(self, paths):
        for path in paths:
            self.service.wait_until_caught_up(*path.split("/"))

    def definitions(self):
        jobs = [self.service.request("GET", f"/v1/{path}").ok() for path in JOBS]
        return [{key: job[key] for key in ("id", "owner", "spec")} for job in jobs]

    def search(self, query="", **options):
        found = when_running(self.broker, lambda: self.indexes.search("orders", query, **options))
        return [hit["offset"] for hit in found["hits"]]

    def outputs(self):
        parquet = [pyarrow.parquet.read_table(file) for file in LAKE.glob("parquet/item=*/*.parquet")]
        return {
            **{topic: values(self.broker, topic) for topic in ("gross", "rejected", "copied", "lines", "generated")},
            **{
                name: rows(DeltaTable(LAKE / name).to_pyarrow_table(engine="datafusion"))
                for name in ("delta", "delta_merged", "buffered", "connector")
            },
            **{name: rows(self.catalog.read(name)) for name in ("iceberg", "iceberg_merged")},
            "parquet": sorted(row for table in parquet for row in rows(table)),
            "words": sorted(self.search("item:lamp AND price:>1")),
            "vectors": self.search(mode="semantic", vector=[0, 1]),
        }

    def check_stored(self, release):
        self.service.wait_for_state(*PAUSED.split("/"), "paused")
        self.catch_up(JOBS.keys() - {PAUSED})
        release.same("definitions", self.definitions())
        release.same("connector", self.service.request("GET", "/connectors/connector/config").ok())
        release.eventually("stored", self.outputs)


def write(release):
    jobs = Jobs(release)
    LOG.parent.mkdir()
    jobs.broker.topic(name="orders")
    jobs.write_inputs(range(3))
    for path, spec in JOBS.items():
        kind, name = path.split("/")
        jobs.service.request("POST", f"/v1/{kind}", {"name": name, **spec}).ok(201)
    jobs.service.request("POST", "/connectors", {"name": "connector", "config": CONNECTOR}).ok(201)
    jobs.catch_up([*JOBS, "sinks/connector"])
    jobs.broker.wait("the buffer is delivered", lambda: any(LAKE.glob("buffered/_delta_log/*.json")))

    # The second commit of a merging sink deletes a row of the first.
    jobs.service.request("POST", f"/v1/{PAUSED}/pause").ok()
    jobs.service.wait_for_state(*PAUSED.split("/"), "paused")
    jobs.write_inputs(range(3, 5))
    jobs.check_stored(release)


def test_jobs_continue(release):
    release.open("jobs", write)
    jobs = Jobs(release)
    jobs.check_stored(release)

    jobs.write_inputs(range(5, 7), color="red")
    jobs.service.request("POST", f"/v1/{PAUSED}/resume").ok()
    jobs.catch_up(JOBS)
    found = release.eventually("continued", jobs.outputs)
    for name in ("copied", "lines", "parquet", "delta", "connector", "iceberg", "vectors"):
        assert len(found[name]) == 7, name
    for name in ("delta_merged", "iceberg_merged"):
        assert [row[0] for row in found[name]] == [3, 4, 5, 6], name
