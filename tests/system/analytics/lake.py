"""The fixture `lake`, and each table format with its usual reader."""

import urllib.parse

import duckdb
from deltalake import DeltaTable

from system.harness.deployment import unique

UNCHANGED = "__debezium_unavailable_value"


def change(op, **row):
    """Returns the key and the value of a Debezium event."""
    key = {"id": row["id"]} if row else None
    return key, {
        "before": key if op == "d" else None,
        "after": row if op in "rcu" else None,
        "source": {"db": "shop"},
        "op": op,
    }


class Table:
    """A table, and the name of the sink that writes it."""

    def __init__(self, lake, in_bucket=False):
        self.name, self.server, self.in_bucket = (
            unique(type(self).__name__.lower()).replace("-", "_"),
            lake.server,
            in_bucket,
        )
        self.directory = lake.broker.work / self.name
        self.location = self.server.url(self.name) if in_bucket else str(self.directory)

    def rows(self):
        return sorted(
            self.read().to_pylist(), key=lambda row: (row.get("_topic", ""), row["_partition"], row["_offset"])
        )

    def select(self, *names):
        return sorted(tuple(row[name] for name in names) for row in self.read().to_pylist())

    def column(self, name):
        return [row[name] for row in self.rows()]


class Iceberg(Table):
    def settings(self):
        return {"iceberg": self.server.catalog_url, "table": f"shop.{self.name}"}

    def load(self):
        return self.server.catalog().load_table(f"shop.{self.name}")

    def read(self):
        return self.load().scan().to_arrow()

    def versions(self, name):
        """Returns a column's values in each snapshot, the oldest first."""
        table = self.load()
        snapshots = sorted(table.snapshots(), key=lambda snapshot: snapshot.sequence_number)
        scans = [table.scan(snapshot_id=snapshot.snapshot_id, selected_fields=(name,)) for snapshot in snapshots]
        return [scan.to_arrow()[name].to_pylist() for scan in scans]


class Delta(Table):
    def settings(self):
        return {"delta": self.location}

    def versions(self, name):
        """Returns a column's values in each version, the oldest first."""
        table = self.load()
        values = []
        for version in range(table.version() + 1):
            table.load_as_version(version)
            values.append(table.to_pyarrow_table(engine="datafusion")[name].to_pylist())
        return values

    def load(self):
        return DeltaTable(self.location, storage_options=self.server.client_environment() if self.in_bucket else None)

    def read(self):
        # The default engine does not support deletion vectors.
        return self.load().to_pyarrow_table(engine="datafusion")


class Parquet(Table):
    def settings(self):
        return {"parquet": self.location}

    def read(self):
        # DuckDB would have to download its S3 extension.
        for name in self.server.names(self.name) if self.in_bucket else ():
            if name.endswith(".parquet"):
                path = self.directory.parent / name
                path.parent.mkdir(parents=True, exist_ok=True)
                path.write_bytes(self.server.get(urllib.parse.quote(name)))
        return duckdb.sql(f"FROM read_parquet('{self.directory}/**/*.parquet', union_by_name = true)").to_arrow_table()


class Lake:
    """The sinks of one test. The service needs the `client_environment` of `server`."""

    def __init__(self, service, server, cleanup):
        self.service, self.broker, self.server, self.cleanup = service, service.broker, server, cleanup

    def formats(self):
        return [Iceberg(self), Delta(self), Parquet(self)]

    def mutable_formats(self):
        return [Iceberg(self), Delta(self)]

    def create(self, topic, tables, on_error="stop", start="earliest", **settings):
        """Creates a sink for each table, until the end of the test."""
        for table in tables:
            sink = {"commit_interval_ms": 100, **table.settings(), **settings}
            self.service.request(
                "POST",
                "/v1/sinks",
                {"name": table.name, "topic": topic, "on_error": on_error, "start": start, "sink": sink},
            ).ok(201)
            self.cleanup.callback(self.service.request, "DELETE", f"/v1/sinks/{table.name}")
        return tables

    def delete(self, tables):
        for table in tables:
            self.service.request("DELETE", f"/v1/sinks/{table.name}").ok(204)

    def caught_up(self, tables):
        for table in tables:
            self.service.wait_until_caught_up("sinks", table.name)
        return tables
