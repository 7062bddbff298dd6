"""The 22 TPC-H queries at scale factor 0.01 on Avro topics, compared with DuckDB on the same data."""

import io
import json
import re
import subprocess
import sys
import zipfile
from pathlib import Path

import duckdb
import fastavro
import pyarrow.parquet
import pytest

from system.harness import installation
from system.harness.web import request

pytestmark = pytest.mark.brokers("standalone", "kafka")


AVRO_TYPES = {
    "INTEGER": "int",
    "BIGINT": "long",
    "VARCHAR": "string",
    "DATE": {"type": "int", "logicalType": "date"},
    "DECIMAL(15,2)": {"type": "bytes", "logicalType": "decimal", "precision": 15, "scale": 2},
}


def query_text(number):
    """Returns a query from Trino's TPC-H library, which `run` installs."""
    with zipfile.ZipFile(installation.CACHE / "tpch-1.2/tpch-1.2.jar") as jar:
        text = jar.read(f"io/trino/tpch/queries/q{number}.sql").decode()
    # Query 15 becomes the specification's variant without a view, and Trino's date() a standard literal.
    text = re.sub(r"CREATE OR REPLACE VIEW (\w+) AS([^;]*);", r"WITH \1 AS (\2)", text)
    return re.sub(r"date\(('.*?')\)", r"DATE \1", text)


@pytest.fixture(scope="module")
def oracle(broker, service):
    """DuckDB, with the same tables as the broker."""
    subprocess.run(
        [Path(sys.prefix) / "bin/tpchgen-cli", "parquet", "-q", "-s", "0.01", "-o", broker.work / "tpch"], check=True
    )
    with duckdb.connect() as oracle:
        for file in (broker.work / "tpch").glob("*.parquet"):
            table = oracle.read_parquet(str(file))
            table.create(file.stem)
            load(broker, service, broker.topic(partitions=2, name=file.stem), table)
        yield oracle


def load(broker, service, topic, table):
    names = table.columns
    schema = {
        "type": "record",
        "name": topic,
        "fields": [{"name": name, "type": AVRO_TYPES[str(kind)]} for name, kind in zip(names, table.types)],
    }
    schema_id = request(
        "POST", f"{service.registry}/subjects/{topic}-value/versions", {"schema": json.dumps(schema)}
    ).ok()["id"]
    parsed = fastavro.parse_schema(schema)

    def record(row):
        payload = io.BytesIO()
        fastavro.schemaless_writer(payload, parsed, dict(zip(names, row)))
        return str(row[0]), schema_id.to_bytes(5) + payload.getvalue()

    broker.produce(topic, map(record, table.fetchall()))


def compare(service, oracle, sql):
    response = service.request("POST", "/v1/query", {"sql": sql, "format": "parquet"})
    assert response.status == 200, response.body[:2000]
    rows = pyarrow.parquet.ParquetFile(io.BytesIO(response.body)).read().to_pylist()
    expected = oracle.sql(sql).fetchall()
    assert expected
    for row, reference in zip(rows, expected, strict=True):
        for (column, ours), theirs in zip(row.items(), reference, strict=True):
            if isinstance(theirs, float):
                # DuckDB divides decimals as doubles, and DataFusion to at least six decimal places.
                assert float(ours) == pytest.approx(theirs, abs=1e-6), column
            else:
                assert ours == theirs, column
    return expected


def test_q17_with_matching_parts(service, oracle):
    """At this scale, no part has the standard brand and container."""
    assert compare(service, oracle, query_text(17).replace("p_brand =", "p_brand <>")) != [(None,)]


@pytest.mark.parametrize("number", range(1, 23))
def test_query(service, oracle, number):
    compare(service, oracle, query_text(number))
