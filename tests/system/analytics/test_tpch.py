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
import harness
import installation
import pyarrow.parquet
from stack import request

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


class Tpch(harness.Case):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        subprocess.run([Path(sys.prefix) / "bin/tpchgen-cli", "parquet", "-q", "-s", "0.01", "-o", cls.work / "tpch"], check=True)
        cls.duckdb = cls.enterClassContext(duckdb.connect())
        for file in (cls.work / "tpch").glob("*.parquet"):
            table = cls.duckdb.read_parquet(str(file))
            table.create(file.stem)
            cls.load(cls.topic(partitions=2, name=file.stem), table)

    @classmethod
    def load(cls, topic, table):
        names = table.columns
        schema = {"type": "record", "name": topic, "fields": [{"name": name, "type": AVRO_TYPES[str(kind)]} for name, kind in zip(names, table.types)]}
        schema_id = request("POST", f"{cls.service.registry}/subjects/{topic}-value/versions", {"schema": json.dumps(schema)}).ok()["id"]
        parsed = fastavro.parse_schema(schema)

        def record(row):
            payload = io.BytesIO()
            fastavro.schemaless_writer(payload, parsed, dict(zip(names, row)))
            return str(row[0]), schema_id.to_bytes(5) + payload.getvalue()

        cls.produce(topic, map(record, table.fetchall()))

    def compare(self, sql):
        response = self.service.request("POST", "/v1/query", {"sql": sql, "format": "parquet"})
        self.assertEqual(response.status, 200, response.body[:2000])
        rows = pyarrow.parquet.ParquetFile(io.BytesIO(response.body)).read().to_pylist()
        expected = self.duckdb.sql(sql).fetchall()
        self.assertTrue(expected)
        for row, reference in zip(rows, expected, strict=True):
            for (column, ours), theirs in zip(row.items(), reference, strict=True):
                if isinstance(theirs, float):
                    # DuckDB divides decimals as doubles, and DataFusion to at least six decimal places.
                    self.assertAlmostEqual(float(ours), theirs, delta=1e-6, msg=column)
                else:
                    self.assertEqual(ours, theirs, column)
        return expected

    def test_q17_with_matching_parts(self):
        """At this scale, no part has the standard brand and container."""
        self.assertNotEqual(self.compare(query_text(17).replace("p_brand =", "p_brand <>")), [(None,)])


def query_test(number):
    def test(self):
        self.compare(query_text(number))

    return test


for number in range(1, 23):
    setattr(Tpch, f"test_q{number:02}", query_test(number))
