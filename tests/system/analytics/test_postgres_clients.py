"""Stock PostgreSQL clients with their default settings, and the queries of Grafana and Metabase."""

import asyncio
import datetime
import json
import subprocess
from decimal import Decimal

import asyncpg
import pandas
import psycopg
import pytest
import sqlalchemy

from system.harness import installation

pytestmark = pytest.mark.brokers("standalone")

NODE = ["env", f"NODE_PATH={installation.CACHE}/node/node_modules", "node", installation.SERVICES / "node/postgres.js"]


@pytest.fixture(scope="module")
def url(broker, service):
    orders = [
        {"id": n, "item": item, "price": n + 0.5, "sizes": [n], "address": {"city": "Oslo"}}
        for n, item in enumerate("aab", 1)
    ]
    broker.produce(broker.topic(name="orders"), orders)
    broker.topic(name="Page-Views")
    return f"postgresql://anyone@127.0.0.1:{service.postgres_port}/tailwater"


@pytest.fixture
def connection(url):
    with psycopg.connect(url, autocommit=True) as connection:
        yield connection


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
def test_sqlalchemy_reflects_and_pandas_reads(url, driver, cleanup):
    engine = sqlalchemy.create_engine(url.replace("postgresql", f"postgresql+{driver}"))
    cleanup.callback(engine.dispose)
    inspector = sqlalchemy.inspect(engine)
    assert {"Page-Views", "orders"} <= set(inspector.get_table_names())
    assert (inspector.get_schema_names(), inspector.get_view_names(), inspector.has_table("missing")) == (
        ["public"],
        [],
        False,
    )
    orders = sqlalchemy.Table("orders", sqlalchemy.MetaData(), autoload_with=engine)
    assert [str(column.type) for column in orders.columns][:5] == [
        "BIGINT",
        "TEXT",
        "DOUBLE PRECISION",
        "ARRAY",
        "JSON",
    ]
    with engine.begin() as connection, connection.begin_nested():
        query = sqlalchemy.select(orders.c.id).where(orders.c.item.in_(["a"])).order_by(orders.c.id.desc()).limit(1)
        assert connection.scalars(query).all() == [2]
    frame = pandas.read_sql_table("orders", engine)
    assert (list(frame["price"]), frame["address"][0], str(frame["_timestamp"].dt.tz)) == (
        [1.5, 2.5, 3.5],
        {"city": "Oslo"},
        "UTC",
    )


def test_asyncpg_pools_and_binds_parameters(broker, url):
    values = {
        "numeric": Decimal("-123456789012345.000001"),
        "interval": datetime.timedelta(days=1, seconds=1),
        "float8[]": [1.5, None],
        "time": datetime.time(1, 2),
    }

    async def run():
        async with asyncpg.create_pool(url, min_size=1, max_size=1) as pool:
            assert await pool.fetchval(
                "SELECT sizes FROM orders WHERE item = ANY($1::text[]) ORDER BY id LIMIT $2 OFFSET $3", ["a"], 1, 1
            ) == [2]
            assert (
                await pool.fetchval(
                    "SELECT count(*) FROM orders WHERE id = ANY($1) AND price > $2 AND _timestamp < $3",
                    [1, 3],
                    2,
                    datetime.datetime.now(datetime.UTC),
                )
                == 1
            )
            for name, value in values.items():
                assert await pool.fetchval(f"SELECT $1::{name}", value) == value
            # The client prepares a cached statement again when its columns have changed.
            topic = broker.topic()
            for value in (1, 2.5):
                broker.produce(topic, [{"n": value}])
                assert await pool.fetchval(f"SELECT max(n) FROM {topic}") == value

    asyncio.run(run())


def test_idle_cursors_do_not_block_other_queries(url, queries):
    async def run():
        connection = await asyncpg.connect(url)
        async with connection.transaction():
            cursors = [await connection.cursor("SELECT * FROM range(100000000)") for _ in range(12)]
            assert queries.column("SELECT count(*) FROM orders") == [3]
            assert [len(await cursor.fetch(5000)) for cursor in cursors] == [5000] * 12
        await connection.close()

    asyncio.run(run())


@pytest.mark.parametrize("client", [NODE, [installation.CACHE / "go/postgres"]], ids=["node-postgres", "pgx"])
def test_node_and_go_bind_parameters(url, client):
    sql = "SELECT item, price, sizes::int[], address FROM orders WHERE item = ANY($1) ORDER BY id DESC LIMIT $2"
    assert json.loads(subprocess.check_output([*client, url, sql], timeout=120)) == [["a", 2.5, [2], {"city": "Oslo"}]]


def test_savepoint_ends_a_failed_state(connection):
    with connection.transaction():
        with pytest.raises(psycopg.errors.UndefinedColumn), connection.transaction():
            connection.execute("SELECT prize FROM orders")
        assert connection.execute("SELECT 1").fetchall() == [(1,)]


def test_queries_of_grafana(connection):
    path = "string_to_array(current_setting('search_path'),',')"
    is_visible = f"""quote_ident(table_schema) IN (SELECT CASE WHEN trim(s[i]) = '"$user"' THEN user ELSE trim(s[i]) END
        FROM generate_series(array_lower({path},1), array_upper({path},1)) as i, {path} s)"""

    def rows(sql):
        return connection.execute(sql).fetchall()

    assert rows("SELECT current_setting('server_version_num')::int/100 as version") == [(1600,)]
    assert rows("SELECT extversion FROM pg_extension WHERE extname = 'timescaledb'") == []
    tables = rows(f"""SELECT CASE WHEN {is_visible} THEN quote_ident(table_name) ELSE quote_ident(table_schema) || '.' || quote_ident(table_name) END AS "table"
        FROM information_schema.tables WHERE quote_ident(table_schema) NOT IN ('information_schema', 'pg_catalog') ORDER BY CASE WHEN {is_visible} THEN 0 ELSE 1 END, 1""")
    assert {('"Page-Views"',), ("orders",)} <= set(tables)
    columns = dict(
        rows(f"""SELECT quote_ident(column_name) AS "column", data_type AS "type" FROM information_schema.columns
        WHERE CASE WHEN array_length(parse_ident('orders'),1) = 2
        THEN quote_ident(table_schema) = (parse_ident('orders'))[1] AND quote_ident(table_name) = (parse_ident('orders'))[2]
        ELSE quote_ident(table_name) = 'orders' AND {is_visible} END""")
    )
    assert [columns[name] for name in ("id", "price", "address", "_timestamp")] == [
        "bigint",
        "double precision",
        "json",
        "timestamp with time zone",
    ]
    series = rows("""SELECT floor(extract(epoch from _timestamp)/31536000000)*31536000000 AS "time", avg(price) FROM orders
        WHERE _timestamp BETWEEN '2020-01-01T00:00:00Z' AND '2999-01-01T00:00:00.5Z' GROUP BY 1 ORDER BY 1""")
    assert series == [(0, 2.5)]


def test_queries_of_metabase(connection):
    def rows(sql):
        return connection.execute(sql).fetchall()

    assert rows("show timezone;") == [("UTC",)]
    assert (
        rows(
            "SELECT nspname, typname FROM pg_type t JOIN pg_namespace n ON n.oid = t.typnamespace WHERE t.oid IN (SELECT DISTINCT enumtypid FROM pg_enum e)"
        )
        == []
    )
    tables = rows("""SELECT n.nspname AS "schema", c.relname AS "name", CASE c.relkind WHEN 'r' THEN 'TABLE' ELSE NULL END AS "type", d.description, NULLIF(stat.n_live_tup, 0)
        FROM pg_catalog.pg_class AS c INNER JOIN pg_catalog.pg_namespace AS n ON c.relnamespace = n.oid
        LEFT JOIN pg_catalog.pg_description AS d ON (c.oid = d.objoid) AND (d.objsubid = 0) AND (d.classoid = 'pg_class'::regclass)
        LEFT JOIN pg_stat_user_tables AS stat ON (n.nspname = stat.schemaname) AND (c.relname = stat.relname)
        WHERE (n.nspname !~ '^pg_') AND c.relkind in ('r', 'p', 'v', 'f', 'm') AND n.nspname IN ('public') ORDER BY "type", "schema", "name" """)
    assert ("public", "orders", "TABLE", None, None) in tables
    qualified = """'"' || t.schemaname || '"' || '.' || '"' || t.tablename || '"'"""
    privileges = rows(f"""WITH table_privileges AS (SELECT NULL AS role, t.tablename, pg_catalog.has_any_column_privilege(current_user, {qualified}, 'select') AS "select",
        pg_catalog.has_table_privilege(current_user, {qualified}, 'delete') AS "delete"
        FROM (SELECT schemaname, tablename FROM pg_catalog.pg_tables UNION SELECT schemaname, viewname FROM pg_catalog.pg_views UNION SELECT schemaname, matviewname FROM pg_catalog.pg_matviews) t
        WHERE t.schemaname !~ '^pg_' AND pg_catalog.has_schema_privilege(current_user, t.schemaname, 'usage')) SELECT t.* FROM table_privileges t""")
    assert (None, "orders", True, False) in privileges
    fields = rows("""SELECT c.column_name AS "name", CASE WHEN c.udt_schema IN ('public', 'pg_catalog') THEN FORMAT('%s', c.udt_name) ELSE FORMAT('"%s"."%s"', c.udt_schema, c.udt_name) END AS "type",
        c.ordinal_position - 1 AS "position", pk.column_name IS NOT NULL AS "pk?",
        COL_DESCRIPTION(CAST(CAST(FORMAT('%I.%I', CAST(c.table_schema AS TEXT), CAST(c.table_name AS TEXT)) AS REGCLASS) AS OID), c.ordinal_position) AS "comment",
        ((column_default IS NOT NULL) AND (column_default LIKE '%nextval(%')) OR (is_identity <> 'NO') AS "auto", is_generated = 'ALWAYS' AS "generated"
        FROM information_schema.columns AS c LEFT JOIN (SELECT tc.table_name, kc.column_name FROM information_schema.table_constraints AS tc
        INNER JOIN information_schema.key_column_usage AS kc ON tc.constraint_name = kc.constraint_name WHERE tc.constraint_type = 'PRIMARY KEY') AS pk
        ON (c.table_name = pk.table_name) AND (c.column_name = pk.column_name) WHERE c.table_schema !~ '^information_schema|pg_' AND c.table_name IN ('orders')
        UNION ALL SELECT pa.attname, FORMAT('%s', pt.typname), pa.attnum - 1, FALSE, COL_DESCRIPTION(pc.oid, pa.attnum), FALSE, FALSE FROM pg_catalog.pg_class AS pc
        INNER JOIN pg_catalog.pg_attribute AS pa ON pa.attrelid = pc.oid INNER JOIN pg_catalog.pg_type AS pt ON pt.oid = pa.atttypid WHERE pc.relkind = 'm' ORDER BY "position" ASC""")
    assert fields[0] == ("id", "int8", 0, False, None, False, False)
    assert (
        rows("""SELECT fk_table.relname FROM pg_constraint AS c INNER JOIN pg_class AS fk_table ON c.conrelid = fk_table.oid
        INNER JOIN pg_attribute AS fk_column ON c.conrelid = fk_column.attrelid WHERE c.contype = 'f'::char AND fk_column.attnum = ANY(c.conkey)""")
        == []
    )
    assert (
        rows("""SELECT TRIM(BOTH '"' FROM PG_CATALOG.PG_GET_INDEXDEF(tmp.oid, tmp.pos, FALSE)) FROM (SELECT ct.oid, (INFORMATION_SCHEMA._PG_EXPANDARRAY(i.indkey)).n AS pos
        FROM pg_catalog.pg_class AS ct INNER JOIN pg_catalog.pg_index AS i ON ct.oid = i.indrelid WHERE PG_CATALOG.PG_GET_EXPR(i.indpred, i.indrelid) IS NULL) AS tmp WHERE tmp.pos = 1""")
        == []
    )
    assert (
        rows("""SELECT ("public"."orders"."address"#>> (array['city']::text[]))::text AS "city", CAST(SUM("public"."orders"."id") AS DOUBLE PRECISION) / NULLIF(COUNT(*), 0.0) AS "mean"
        FROM "public"."orders" WHERE "public"."orders"."_timestamp" >= DATE_TRUNC('month', (NOW() + INTERVAL '-1 month')) GROUP BY "city" ORDER BY "city" ASC""")
        == [("Oslo", 2)]
    )
