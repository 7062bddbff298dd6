"""A generator of SQL expressions over all types, for comparison with PostgreSQL."""

import re

# Each type's name, and its values. Row n of the table `t` has the nth value of each, in a column named `c_TYPE`.
VALUES = {
    "int": ("bigint", ["0", "1", "-5", "7", "255", "2147483648", "9223372036854775807", None]),
    "small": ("integer", ["2", "0", "-1", "3", "1", "5", None, "12"]),
    "num": ("numeric(12,3)", ["0.5", "-2.5", "0", "1234567.891", None, "-0.001", "10", "3.125"]),
    "float": ("float8", ["2.5", "-0.1", "1e15", None, "0", "3.5", "1e-7", "-12345.678"]),
    "bool": ("boolean", ["t", "f", None, "t", "f", "t", "f", "t"]),
    "text": ("text", ["apple", "", "Zoë 100%", "a,b,,c", " x_y ", None, "12", "it's"]),
    "date": (
        "date",
        ["2024-02-29", None, "1999-12-31", "2021-01-03", "1970-01-01", "2026-10-25", "1969-07-20", "2000-01-31"],
    ),
    "ts": (
        "timestamp",
        [
            None,
            "2024-03-31 02:30",
            "1999-12-31 23:59:59.999999",
            "2024-10-27 02:30",
            "2021-01-01",
            "1960-06-15 12:00:00.5",
            "2024-01-31 13:05:09",
            "2000-02-29",
        ],
    ),
    "tstz": (
        "timestamptz",
        [
            "2024-02-29 23:30-05",
            "1970-01-01 00:00Z",
            None,
            "2024-11-03 06:00Z",
            "2023-12-31 23:59:59.25Z",
            "2025-06-01 12:00+05:30",
            "1985-04-12 01:02:03Z",
            "2024-03-10 10:00Z",
        ],
    ),
    "time": ("time", ["00:00", "23:59:59.5", "12:00", "07:08:09", "18:30", "01:00", "13:15", None]),
    "span": (
        "interval",
        [
            "1 day",
            "-90 minutes",
            "1 month",
            "24 hours",
            "1 year 2 months 3 days 04:05:06.7",
            "0",
            None,
            "-1 day 1 hour",
        ],
    ),
    "json": (
        "json",
        [
            '{"n":-5,"s":"x"}',
            '{"n":1.5,"a":[1,{"b":2}]}',
            "[1,2,3]",
            '{"n":null}',
            '"text"',
            None,
            "{}",
            '{"n":12,"s":"é"}',
        ],
    ),
    "ints": ("bigint[]", ["{1,7}", "{}", "{-5,NULL}", None, "{3,2,1}", "{0}", "{1,1}", "{255,7,0}"]),
    "texts": ("text[]", ["{apple,b}", '{"a b",""}', "{}", "{NULL}", None, "{x}", "{12,it's}", "{b,a,b}"]),
    "bytes": ("bytea", [r"\x00ff", "", "abc", None, r"\x80", "a", r"\x5c", "z"]),
}
ROWS = 8
ORDERED = ["int", "small", "num", "float", "bool", "text", "date", "ts", "tstz", "time", "span"]
NUMBERS, TIMES = ["int", "num", "float"], ["date", "ts", "tstz"]
WORDS = {
    "cmp": ["=", "<>", "<", "<=", ">", ">="],
    "unit": ["year", "quarter", "month", "week", "day", "hour", "minute", "second"],
    "field": [
        "year",
        "quarter",
        "month",
        "week",
        "day",
        "dow",
        "isodow",
        "doy",
        "isoyear",
        "hour",
        "minute",
        "second",
        "epoch",
        "milliseconds",
    ],
    "zone": ["UTC", "America/New_York", "Europe/Berlin", "Asia/Kolkata"],
    "pattern": [
        "YYYY-MM-DD",
        "HH24:MI:SS.MS",
        "Dy, DD Mon YY",
        "FMMonth FMDD",
        "HH12:MI AM",
        'IYYY"W"IW',
        "Q DDD D",
        "Day",
    ],
    "digits": ["FM9999990.00", "9,999,999.99", "FM999.99", "000", "999%"],
    "like": ["a%", "%\\%", "_", "%_y_", "", "Z_ë%", "%,,%"],
    "regex": ["^a", "[0-9]+", "p+l", "\\w", "(a|b),", "^$", "\\s", "a|ap+", "(p|pp)(.*)", "a.*?p.*"],
}


def each(types, *templates):
    return [template.replace("{T}", f"{{{name}}}") for name in types for template in templates]


def split(text):
    return [template.strip() for template in re.split("[;\n]", text) if template.strip()]


TEMPLATES = {
    "int": split("""
        {int} + {int}; {int} - {small}; {int} * {int}; {int} / {int}; {int} % {small}; - {int}; abs({int}); mod({int}, {int}); {int} & {int}; {int} | {int}
        {num}::bigint; {float}::bigint; {text}::bigint; {bool}::int; {date} - {date}; ({json}->>'n')::bigint; ({json}::jsonb->'n')::bigint; {ints}[{small}]
        length({text}); octet_length({text}); octet_length({bytes}); strpos({text}, {text}); position({text} in {text}); ascii({text})
        cardinality({ints}); array_length({texts}, 1); array_position({ints}, {int}); json_array_length({json}); width_bucket({float}, 0, 10, {small})"""),
    "small": split("{small} + {small}; {small} / {small}; {int}::int; {small}::smallint; {num}::int"),
    "num": split("""
        {num} + {num}; {num} - {int}; {num} * {num}; {num} / {num}; {num} % {num}; {small} * 1.5; {int} / 2.0; - {num}; abs({num}); sign({num})
        round({num}); round({num}, 2); round({num}, {small}); trunc({num}, 1); floor({num}); ceil({num}); div({num}, {num})
        {int}::numeric; {float}::numeric; {num}::numeric(9,1); {text}::numeric; extract({field} from {tstz}); extract({field} from {ts}); extract(epoch from {span})
        extract(day from {span}); extract(hour from {time}); extract(year from {date})"""),
    "float": split("""
        {float} + {float}; {float} - {num}; {float} * {int}; {float} / {float}; - {float}; abs({float}); round({float}); floor({float}); ceil({float}); trunc({float})
        sqrt({float}); exp({float}); ln({float}); log({float}); power({float}, {small}); {float} ^ 2; sin({float}); atan2({float}, {float}); degrees({float})
        {int}::float; {num}::float8; {text}::float; {float}::real::float8; date_part('{field}', {tstz}); ({json}->>'n')::float"""),
    "bool": split("""
        {bool} AND {bool}; {bool} OR {bool}; NOT {bool}; {bool} IS TRUE; {bool} IS NOT FALSE; {small}::boolean
        {text} LIKE '{like}'; {text} NOT ILIKE '{like}'; {text} LIKE {text}; {text} LIKE '%/%' ESCAPE '/'; {text} SIMILAR TO '{like}'; {text} SIMILAR TO '(a|Z)%'; starts_with({text}, {text})
        {text} ~ '{regex}'; {text} ~* '{regex}'; {text} !~ '{regex}'; {int} {cmp} {num}; {float} {cmp} {num}; {int} {cmp} {float}; {date} {cmp} {tstz}; {ts} {cmp} {tstz}
        {tstz} {cmp} '2024-01-01'; {int} {cmp} '7'; {int} {cmp} ANY({ints}); {int} {cmp} ALL({ints}); {text} = ANY({texts}); {ints} = {ints}; {ints} @> {ints}; {ints} && {ints}
        {json}::jsonb ? 'n'; {json}::jsonb @> {json}::jsonb; {json}::jsonb = {json}::jsonb; ({int}, {text}) {cmp} ({int}, {text})
        {int} NOT IN (1, 7) OR {int} NOT IN (0, 255); c_int NOT IN (1, 2, 3, 7) OR c_int NOT IN (0, 4, 5, 255); c_int IN (1, 2, 3, 7) AND c_int IN (0, 4, 5, 255)""")
    + each(
        ORDERED,
        "{T} {cmp} {T}",
        "{T} IS DISTINCT FROM {T}",
        "{T} BETWEEN {T} AND {T}",
        "{T} IN ({T}, {T})",
        "{T} NOT IN ({T}, {T}, NULL)",
        "{T} IS NULL",
    ),
    "text": split("""
        {text} || {text}; {text} || {int}; upper({text}); lower({text}); initcap({text}); trim({text}); ltrim({text}, 'a '); btrim({text}, {text}); reverse({text}); md5({text})
        left({text}, {small}); right({text}, {small}); substring({text} from {small} for {small}); substr({text}, {small}); substring({text} from '{regex}')
        lpad({text}, {small}, '*-'); rpad({text}, {small}); repeat({text}, {small} % 4); replace({text}, {text}, '-'); translate({text}, 'ap', 'X'); split_part({text}, ',', {small})
        regexp_replace({text}, '{regex}', '<\\&>'); regexp_replace({text}, '{regex}', '', 'g'); concat({text}, c_num, {bool}); concat_ws('-', {text}, {date}); format('%s/%s', {text}, {float})
        {text}::varchar(3); to_hex({int}); chr({small} + 65); encode({bytes}, 'hex'); encode({bytes}, 'base64'); array_to_string({texts}, '+'); {texts}[{small}]
        {json}->>'s'; {json}->>{small}; {json}#>>'{a,1,b}'; json_typeof({json}); to_char({num}, '{digits}'); to_char({small}, '{digits}')""")
    + each(TIMES, "to_char({T}, '{pattern}')")
    + each(["int", "float", "bool", "date", "ts", "tstz", "time", "span", "ints", "texts", "bytes"], "{T}::text")
    + ["c_num::text"],
    "date": split(
        "{date} + {small}; {date} - {small}; {ts}::date; {tstz}::date; to_date(to_char({date}, 'DD.MM.YYYY'), 'DD.MM.YYYY'); make_date(2024, {small}, 29); {date}::text::date"
    ),
    "ts": split(
        "{ts} + {span}; {ts} - {span}; {date} + {span}; {date} + {time}; {date}::timestamp; {tstz}::timestamp; {tstz} AT TIME ZONE '{zone}'; date_trunc('{unit}', {ts})"
    ),
    "tstz": split("""
        {tstz} + {span}; {tstz} - {span}; {ts}::timestamptz; {ts} AT TIME ZONE '{zone}'; date_trunc('{unit}', {tstz}); date_trunc('{unit}', {date}); to_timestamp({float})
        to_timestamp({small}); {tstz}::text::timestamptz; date_bin('15 minutes', {tstz}, '2001-01-01'::timestamptz)"""),
    "time": split("{ts}::time; {time} + {span}"),
    "span": split(
        "{span} + {span}; {span} - {span}; - {span}; {span} * {small}; {span} / 2; {ts} - {ts}; {tstz} - {tstz}; {time} - {time}; {small} * interval '1 hour'; age({ts}, {ts})"
    ),
    "json": split("{json}->'a'; {json}->{small}; {json}#>'{a,1}'; to_json({text}); to_json({ints}); to_json({tstz})"),
    "ints": split(
        "ARRAY[{int}, {int}]; {ints} || {ints}; array_append({ints}, {int}); {ints}[{small}:{small}]; array_remove({ints}, {int})"
    ),
    "texts": split(
        "ARRAY[{text}, {text}]; string_to_array({text}, ','); regexp_match({text}, '{regex}'); {ints}::text[]; regexp_split_to_array({text}, '{regex}')"
    ),
    "bytes": split("{bytes} || {bytes}; sha256({bytes}); decode(encode({bytes}, 'hex'), 'hex')"),
}
for name in ORDERED:
    TEMPLATES[name] += each(
        [name],
        "coalesce({T}, {T})",
        "nullif({T}, {T})",
        "greatest({T}, {T})",
        "least({T}, {T})",
        "CASE WHEN {bool} THEN {T} ELSE {T} END",
    )
TEMPLATES["num"] += ["coalesce({int}, {num})", "CASE {small} WHEN 1 THEN {num} WHEN 2 THEN 0.25 ELSE {small} END"]
TEMPLATES["float"] += ["coalesce({num}, {float})", "greatest({int}, {float})"]

AGGREGATES = [
    *each(NUMBERS + ["small"], "sum({T})", "avg({T})"),
    *each(
        ["span"],
        *(f"extract(epoch from {name}({{T}}))" for name in ("sum", "avg", "min", "max")),
        "count(DISTINCT {T})",
    ),
    *each([name for name in ORDERED if name not in ("bool", "span")], "min({T})", "max({T})", "count(DISTINCT {T})"),
    *split("""
        bool_and({bool}); bool_or({bool}); string_agg({text}, ',' ORDER BY id); array_agg({int} ORDER BY id); count(*) FILTER (WHERE {bool})
        stddev(c_float); var_pop({small}); percentile_cont(0.5) WITHIN GROUP (ORDER BY {float}); percentile_cont(0.5) WITHIN GROUP (ORDER BY {small})"""),
]


def literal(name, value):
    quoted = "NULL" if value is None else "'" + value.replace("'", "''") + "'"
    return f"{quoted}::{VALUES[name][0]}"


def table(expression, rows):
    """Returns a subquery with these rows, and the columns that `expression` uses."""
    names = sorted(set(re.findall(r"\bc_(\w+)", expression)))
    values = ", ".join(
        "(" + ", ".join([str(row), *(literal(name, VALUES[name][1][row]) for name in names)]) + ")" for row in rows
    )
    return f"(VALUES {values}) t({', '.join(['id', *(f'c_{name}' for name in names)])})"


def expand(template, random, depth):
    """Fills the placeholders of a template with expressions of up to `depth` further levels."""

    def fill(match):
        if (name := match[1]) in WORDS:
            return random.choice(WORDS[name])
        if depth > 0 and random.random() < 0.6:
            # An outer expression would magnify two documented differences: the places of a quotient, and the sign of a zero.
            exact = [it for it in TEMPLATES[name] if name != "num" or " / " not in it]
            operand = f"({expand(random.choice(exact), random, depth - 1)})"
            return f"({operand} + 0)" if name == "float" else operand
        return f"c_{name}" if random.random() < 0.7 else f"({literal(name, random.choice(VALUES[name][1]))})"

    return re.sub(r"{(\w+)}", fill, template)
