"""Generated expressions have the same values as in PostgreSQL, or are errors. SQL_SEED and SQL_ROUNDS vary the test."""

import json
import math
import os
import random
import re
from decimal import Decimal
from pathlib import Path

import psycopg
import pytest

from system.analytics import expressions
from system.analytics.postgres import Postgres

pytestmark = pytest.mark.brokers("standalone")

SEED, ROUNDS = int(os.environ.get("SQL_SEED", "1")), int(os.environ.get("SQL_ROUNDS", "1"))
NUMBER_OIDS = {psycopg.postgres.types[name].oid for name in ("int2", "int4", "int8", "float4", "float8", "numeric")}
# A double has only one zero here.
NEGATIVE_ZERO = re.compile(rb"-0(?![.\d])")
TIMESTAMP = re.compile(rb"((\d{4,})-\d\d-\d\d \d\d:\d\d:\d\d)(\.\d+)?\+00")
# PostgreSQL's to_timestamp counts microseconds in a double, which is inexact after this year.
EXACT_YEAR_MAX = 2284
# An integer literal has 64 bits here, and PostgreSQL has fewer functions and casts.
ERRORS_OF_POSTGRES_ONLY = (psycopg.errors.NumericValueOutOfRange, psycopg.ProgrammingError, psycopg.NotSupportedError)


@pytest.fixture(scope="module")
def oracle():
    with Postgres() as server, server.connect() as connection:
        yield connection


@pytest.fixture
def ours(service):
    with psycopg.connect(
        f"postgresql://127.0.0.1:{service.postgres_port}", autocommit=True, prepare_threshold=None
    ) as connection:
        yield connection


def evaluate(connection, sql):
    """Returns the values of all rows in their text form, with numbers parsed, or else the error."""
    try:
        result = connection.execute(sql).pgresult
    except psycopg.DatabaseError as error:
        return error
    cells = [
        (result.get_value(row, column), result.ftype(column))
        for row in range(result.ntuples)
        for column in range(result.nfields)
    ]
    return [
        text if text is None or oid not in NUMBER_OIDS else Decimal(with_canonical_doubles(text).decode())
        for text, oid in cells
    ]


def with_canonical_doubles(text):
    """Prints doubles in one way. Two shortest forms can be equally close to one."""
    return re.sub(rb"\d\.\d{14,16}e\+\d+", lambda it: repr(float(it[0])).encode(), NEGATIVE_ZERO.sub(b"0", text))


def is_same(expected, actual):
    if (
        isinstance(expected, Decimal)
        and isinstance(actual, Decimal)
        and not all(it == it.to_integral_value() and abs(it) < 10**25 for it in (expected, actual))
    ):
        # The two round quotients at different places, and use different libraries for functions of doubles.
        return math.isclose(expected, actual, rel_tol=1e-13, abs_tol=1e-18)
    if isinstance(expected, bytes) and isinstance(actual, bytes):
        times = [TIMESTAMP.fullmatch(it) for it in (expected, actual)]
        if all(times) and int(times[0][2]) > EXACT_YEAR_MAX:
            return times[0][1] == times[1][1] and abs(float(times[0][3] or 0) - float(times[1][3] or 0)) < 1e-4
        return with_canonical_doubles(expected) == with_canonical_doubles(actual)
    return expected == actual


def operands(expression):
    """Returns the parts in parentheses."""
    starts, found = [], []
    for index, character in enumerate(expression):
        if character == "(":
            starts.append(index)
        elif character == ")" and starts:
            found.append(expression[starts.pop() : index + 1])
    return found


def skips_failing_operand(ours, oracle, expression, table, error):
    """Returns whether PostgreSQL's `error` is that of an operand, which also fails here if it is evaluated."""
    queries = (f"SELECT {it} FROM {table}" for it in operands(expression))
    return any(
        str(evaluate(oracle, it)) == str(error) and isinstance(evaluate(ours, it), psycopg.DataError) for it in queries
    )


def compare(ours, oracle, templates, depth, query):
    """Checks each template, and returns the queries that fail here but not in PostgreSQL."""
    generator, wrong, refused = random.Random(SEED), [], []
    for template in templates * ROUNDS:
        expression = expressions.expand(template, generator, depth)
        # One row's error would hide the others, so single rows are tried after it.
        for rows in [range(expressions.ROWS), *([row] for row in generator.sample(range(expressions.ROWS), 3))]:
            table = expressions.table(expression, rows)
            sql = query.format(expression, table)
            expected = evaluate(oracle, sql)
            # As in PostgreSQL 18, a JSON null can be cast.
            if isinstance(expected, ERRORS_OF_POSTGRES_ONLY) or "cannot cast jsonb null" in str(expected):
                continue
            actual = evaluate(ours, sql)
            if isinstance(actual, psycopg.InternalError):
                wrong.append(f"{sql}\n  {actual}")
            elif isinstance(actual, Exception):
                if isinstance(expected, list) and len(rows) == 1:
                    refused.append(f"{sql}\n  {actual}")
                    break
                continue
            elif isinstance(expected, Exception) and (
                "WHERE" in query or skips_failing_operand(ours, oracle, expression, table, expected)
            ):
                pass  # SQL need not evaluate the operands on which a result does not depend.
            elif (
                isinstance(expected, Exception)
                or not all(map(is_same, expected, actual))
                or len(expected) != len(actual)
            ):
                wrong.append(f"{sql}\n  expected {expected}\n  actual   {actual}")
            break
    print(*refused, sep="\n")
    assert not wrong, "\n".join([f"SQL_SEED={SEED} SQL_ROUNDS={ROUNDS}", *wrong])
    return refused


SCALARS = [template for templates in expressions.TEMPLATES.values() for template in templates]


@pytest.mark.parametrize("depth", [0, 2])
def test_expressions(ours, oracle, depth):
    assert len(compare(ours, oracle, SCALARS, depth, "SELECT {} FROM {} ORDER BY id")) < 0.04 * len(SCALARS) * ROUNDS


def test_filters(ours, oracle):
    templates = expressions.TEMPLATES["bool"]
    assert (
        len(compare(ours, oracle, templates, 1, "SELECT id FROM {1} WHERE {0} ORDER BY id"))
        < 0.06 * len(templates) * ROUNDS
    )


def test_aggregates(ours, oracle):
    templates = expressions.AGGREGATES
    assert len(compare(ours, oracle, templates, 0, "SELECT {} FROM {}")) < 0.1 * len(templates) * ROUNDS


def test_order(ours, oracle):
    assert not compare(
        ours,
        oracle,
        [f"c_{name} {direction}" for name in expressions.ORDERED for direction in ("ASC", "DESC")],
        0,
        "SELECT id FROM {1} ORDER BY {0}, id",
    )


def test_groups_of_regular_expressions(ours, oracle):
    generator = random.Random(SEED)

    def pattern(depth):
        atoms = generator.choices(["a", "b", ".", *["({})", "({}|{})", "(?:{})"] * depth], k=generator.randint(1, 3))
        quantifiers = ["", "", "", "*", "+", "?", "*?", "+?", "??", "{2}", "{1,2}"]
        return "".join(
            atom.format(*(pattern(depth - 1) for _ in range(atom.count("{")))) + generator.choice(quantifiers)
            for atom in atoms
        )

    for _ in range(100 * ROUNDS):
        sql = f"SELECT regexp_match(t, '{pattern(generator.randint(1, 2))}') FROM unnest(ARRAY['', 'a', 'abab', 'aabéb', 'bbaab']) t"
        assert evaluate(ours, sql) == evaluate(oracle, sql), sql


TABLES = {
    "o": (
        "id bigint, cid bigint, item text, qty bigint, price float8, zip text, tags text[], address jsonb, mixed jsonb",
        [
            (1, 1, "apple", 3, 1e17, "01234", ["a", "b"], {"city": "Oslo", "floor": 1}, 1),
            (2, 1, "Bean", 10, 20.0, "1234", [], {"city": "Rome"}, "1"),
            (3, 2, "apple", None, 2.5, "9", None, None, 1.0),
            (4, None, None, None, None, None, ["b"], {"floor": 2}, None),
            (5, 9, "bean", 0, 0.5, "10", ["c"], {}, {"a": 1, "b": 2}),
            (6, 2, "bean", 3, 99.5, "200", ["a", "a"], {"city": "Oslo"}, {"b": 2, "a": 1}),
        ],
    ),
    "c": ("id bigint, name text", [(1, "Ann"), (2, "Bob"), (3, "Cy")]),
}


@pytest.fixture(scope="module")
def tables(broker, oracle):
    for name, (columns, rows) in TABLES.items():
        records = [
            {column.split()[0]: value for column, value in zip(columns.split(","), row) if value is not None}
            for row in rows
        ]
        broker.produce(broker.topic(name=name), records)
        oracle.execute(f"CREATE TABLE {name} ({columns}, _value jsonb)")
        oracle.execute(
            f"INSERT INTO {name} SELECT * FROM jsonb_populate_recordset(NULL::{name}, %s)",
            [json.dumps([{**it, "_value": it} for it in records])],
        )


@pytest.mark.parametrize(
    "sql",
    [line for line in Path(__file__).with_name("statements.sql").read_text().splitlines() if not line.startswith("--")],
)
def test_statement(ours, oracle, tables, sql):
    expected, actual = evaluate(oracle, sql), evaluate(ours, sql)
    assert isinstance(actual, list) and len(actual) == len(expected) > 0 and all(map(is_same, expected, actual)), (
        expected,
        actual,
    )


@pytest.mark.parametrize(
    ("sql", "says"),
    [
        ("SELECT count(c.*) FROM o LEFT JOIN c ON c.id = cid", "name a column"),
        ("SELECT mixed::text FROM o", "is a JSON string"),
        ("SELECT array_max(ARRAY[mixed]) FROM o", "no order"),
        ("SELECT address ? 'floor' FROM o", "on a struct"),
        ("SELECT (SELECT item FROM o WHERE cid = c.id) FROM c", "more than one row"),
        ("SELECT sum(id) OVER (ORDER BY id RANGE BETWEEN 1 PRECEDING AND 1 PRECEDING) FROM o", "RANGE frame"),
        ("SELECT (SELECT count(*) FROM o JOIN c d ON d.id = cid AND d.id = c.id) FROM c", "JOIN ... ON"),
        (
            "SELECT s.* FROM c, LATERAL (SELECT row_number() OVER (ORDER BY id) FROM o WHERE cid = c.id) s",
            "window function",
        ),
        ("SELECT unnest(ARRAY[[1, 2], [3, 4]])", "multidimensional"),
        ("SELECT unnest(array_agg(tags)) FROM o", "multidimensional"),
        ("SELECT DISTINCT ARRAY[id * interval '1 day'] FROM o", "array of intervals"),
        ("VALUES (1e-20::float8), (2.5)", "one type"),
        ("WITH r AS (SELECT random()) SELECT * FROM r a, r b", "random values"),
        (
            "WITH RECURSIVE r AS (SELECT 1.0 v UNION ALL SELECT v * 1.55 FROM r WHERE v < 4) SELECT v FROM r",
            "decimal places",
        ),
    ],
)
def test_rejects_what_would_be_wrong(ours, tables, sql, says):
    assert says in str(evaluate(ours, sql))
