"""The commands `query`, `search`, `sinks`, `indexes`, `dlq replay` and `apply`."""

import http.server
import json
import os
import pty
import re
import threading
from unittest import mock

import pyarrow.parquet
import pytest
from confluent_kafka import Consumer, TopicPartition

from system.harness.deployment import unique
from system.harness.waiting import wait_until
from system.harness.web import local_url

pytestmark = pytest.mark.brokers("standalone", "kafka")


ESCAPE = "\x1b[2J"
ORDERS = [
    {"customer": "alice", "item": "lamp", "price": 10, "status": "failed"},
    {"customer": "alice", "item": "lamp", "price": 21, "status": "paid"},
    {"customer": "bob", "item": ESCAPE, "price": None, "status": "failed"},
]


def origin(job, topic, partition=0):
    return [
        ("trace", b"1"),
        ("tailwater.dlq.job", job),
        ("tailwater.dlq.topic", topic),
        ("tailwater.dlq.partition", str(partition)),
    ]


@pytest.fixture(scope="module", autouse=True)
def orders(broker):
    broker.produce(broker.topic(name="orders"), ORDERS)


def test_query_formats(broker, cli):
    sql = "SELECT item, count(*) AS n, avg(price) AS mean FROM orders GROUP BY item ORDER BY n DESC"
    rows = [{"item": "lamp", "n": 2, "mean": 15.5}, {"item": ESCAPE, "n": 1, "mean": None}]
    assert cli.text("query", sql) == "item       n  mean\nlamp       2  15.5\n\\u001b[2J  1  NULL\n"
    assert cli.rows("query", "-", stdin=sql.encode()) == rows
    assert cli.rows("query", f"{sql} LIMIT 0") == []
    assert cli.text("query", sql, "--format", "csv") == f"item,n,mean\nlamp,2,15.5\n{ESCAPE},1,\n"
    cli.run("query", sql, "-o", broker.work / "result.parquet")
    assert pyarrow.parquet.read_table(broker.work / "result.parquet").to_pylist() == rows
    exact = "12345678901234567890.12"
    assert cli.text("query", f"SELECT '{exact}'::decimal(30,2) AS d", "--format", "jsonl") == f'{{"d": {exact}}}\n'


def test_max_rows_cuts_off_a_result_and_says_so(cli):
    sql = "SELECT * FROM range(1000000000000)"
    assert cli.text("query", sql, "--max-rows", "2", "--format", "csv", says="--max-rows") == "value\n0\n1\n"
    cli.run("query", f"{sql} LIMIT 2", "--max-rows", "2", says="(?s)^(?!.*--max-rows)")


def test_long_result_is_printed_as_several_tables(broker, cli):
    topic = broker.topic()
    broker.produce(topic, ({"n": n} for n in range(1001)))
    assert cli.text("query", f"SELECT n FROM {topic} ORDER BY n").split() == ["n", *map(str, range(1000)), "n", "1000"]


def test_terminal_gets_no_control_characters(cli, cleanup):
    terminal, child_side = pty.openpty()
    cleanup.callback(os.close, terminal)
    cleanup.callback(os.close, child_side)
    for name, status in (("parquet", 2), ("csv", 0)):
        assert cli.start("query", "SELECT item FROM orders", "--format", name, stdout=child_side).wait() == status
    shown = b""
    while b"[2J" not in shown:
        shown += os.read(terminal, 4096)
    assert b"\x1b" not in shown


def test_errors_say_where_and_what_to_do(cli):
    cli.run("query", "SELECT item,\n  prize FROM orders", status=1, says=r"\|   prize FROM orders\n  \|   \^\n")
    cli.run("query", "SELECT 1", "--analytics-url", local_url(), status=3, says="--services analytics.*full edition")
    cli.run("sinks", "create", "s", "--topic", "orders", status=2, says="--iceberg.*--delta.*--parquet")
    cli.run("indexes", "status", "missing", status=1, says="index missing does not exist")


def test_common_sql_mistakes_are_explained(cli):
    cli.run("query", "SELECT * FROM page-views", status=1, says="double quotes")
    cli.run("query", "SELECT * FROM web.views", status=1, says="double quotes")
    cli.run("query", 'SELECT userId FROM (SELECT 1 AS "userId")', status=1, says="double quotes")
    cli.run("query", "SELECT sum(_timestamp) FROM orders", status=1, says="column 8: No function matches")


def test_incomplete_result_leaves_no_file_and_credentials_stay_confidential(broker, cli, cleanup):
    credentials = []

    class Truncating(http.server.BaseHTTPRequestHandler):
        def do_POST(self):
            credentials.append(self.headers["Authorization"])
            self.rfile.read(int(self.headers["Content-Length"]))
            self.wfile.write(b'HTTP/1.0 200 OK\r\n\r\n{"data":"YQo="}\n')

    server = cleanup.enter_context(http.server.HTTPServer(("127.0.0.1", 0), Truncating))
    threading.Thread(target=server.serve_forever, args=[0.01]).start()
    cleanup.callback(server.shutdown)
    words = ["query", "SELECT 1", "-o", broker.work / "cut.csv", "-F", broker.properties("a:b"), "--analytics-url"]
    cli.run(*words, f"http://127.0.0.1:{server.server_port}", status=1, says="the result is incomplete")
    # This address reaches the same server, but is not a loopback address.
    cli.run(*words, f"http://0.0.0.0:{server.server_port}", status=1, says="not sending your credentials")
    assert credentials == ["Basic YTpi", None]
    assert list(broker.work.glob("cut.*")) == []


def test_index_and_search(cli, cleanup):
    cli.run("indexes", "create", "by-field", "--topic", "orders", "--field", "customer,status", "--wait")
    cleanup.callback(cli.run, "indexes", "delete", "by-field", "-y")
    [hit] = cli.rows("search", "orders", "customer:alice AND status:failed", "--from", "-1h")
    assert (hit["offset"], json.loads(hit["value"])) == (0, ORDERS[0])
    assert cli.rows("search", "orders", "alice", "--to", "-1h") == []
    cli.run("search", "orders", "alice and failed", says="upper case")
    cli.run("search", "orders", "customer=alice", says="field:value")
    cli.run("indexes", "alter", "by-field", "--field", "")
    cli.run("indexes", "status", "by-field", "--wait")
    assert cli.text("search", "orders", "item:lamp", "-n", 1).count("alice") == 1


def test_failed_sink_is_altered_and_its_dead_letter_replayed(broker, service, cli):
    topic, directory = broker.topic(), broker.work / "lake"
    broker.produce(topic, [*ORDERS, "not JSON", *ORDERS])
    create = [
        "sinks",
        "create",
        "lake",
        "--topic",
        topic,
        "--parquet",
        os.path.relpath(directory),
        "--commit-interval",
        "100ms",
    ]
    cli.run(*create, "--compression", "snappy", "--wait", status=1, says="sink lake has failed")
    assert re.search(f"lake +{topic} +failed", cli.text("sinks", "list", says="offset 3"))
    cli.run("sinks", "alter", "lake", "--dead-letter-topic", f"{topic}-dlq")
    [status] = cli.rows("sinks", "status", "lake", "--wait")
    assert (status["rejected"], status["settings"]["compression"], status["settings"]["parquet"]) == (
        1,
        "snappy",
        str(directory),
    )
    assert pyarrow.parquet.read_table(directory).num_rows == 6
    cli.run("sinks", "pause", "lake")
    assert re.search("state +paused", cli.text("sinks", "status", "lake"))
    cli.run("dlq", "replay", f"{topic}-dlq", says=f"sent 1 record to {topic}")
    cli.run("sinks", "alter", "lake", "--on-error", "skip")
    cli.run("sinks", "resume", "lake", "--skip-deleted")
    service.wait_for_job("sinks", "lake", lambda job: job["status"]["records_rejected"] == 2)
    cli.run("sinks", "delete", "lake", "-y")
    assert cli.rows("sinks", "list") == []


def test_replay_sends_each_record_once_and_only_where_the_arguments_say(broker, cli):
    letters, topic, victim, other = broker.topic(), broker.topic(2), broker.topic(), broker.topic()
    for value, headers in (
        ("a", origin("one", topic, 1)),
        ("forged", origin("one", victim)),
        ("b", origin("two", topic, 1)),
        ("bare", None),
    ):
        broker.produce(letters, [("key", value)], headers=headers)
    replay = ["dlq", "replay", letters]
    assert victim in cli.text(*replay, status=2, says="nothing was sent")
    cli.run(*replay, "--to", "missing", status=1, says="destination")
    cli.run(*replay, "--origin", topic, "--dry-run", says="would have sent 2 records")
    assert cli.rows(*replay, "--origin", topic, "--job", "two") == [{"job": "two", "origin": topic, "records": 1}]
    cli.run(*replay, "--origin", topic, says="ignored 2 records.*\nsent 1 record")
    cli.run(*replay, "--to", other, says="sent 1 record")
    cli.run(*replay, "--to", other, says="sent 0 records")
    sent = [(one.key(), one.value(), one.headers()) for one in broker.consume(topic, 1) + broker.consume(other)]
    assert sent == [(b"key", value, [("trace", b"1")]) for value in (b"b", b"a", b"forged")]
    assert broker.consume(victim) == []


def test_replay_limits_forged_sources(broker, cli):
    letters, producer = broker.topic(), broker.producer()
    for number in range(257):
        producer.produce(letters, b"", headers=origin(f"job{number}", "orders"))
    producer.flush()
    cli.run("dlq", "replay", letters, "--dry-run", status=1, says="more than 256")


def test_killed_replays_send_nothing_twice(broker, cli, cleanup):
    topic = broker.topic()
    letters = broker.topic(60, name=f"{topic}-dlq")
    broker.produce(letters, [(str(n), str(n)) for n in range(2000)], headers=origin("job", topic))
    watcher = Consumer(
        {"bootstrap.servers": broker.bootstrap, "group.id": "unused", "isolation.level": "read_uncommitted"}
    )
    cleanup.callback(watcher.close)

    def end_offset():
        return watcher.get_watermark_offsets(TopicPartition(topic, 0))[1]

    for _ in range(5):
        # Each partition is a transaction of about 33 records.
        goal, process = end_offset() + 50, cli.start("dlq", "replay", letters)
        while process.poll() is None and end_offset() < goal:
            pass
        process.kill()
        process.wait()
    cli.run("dlq", "replay", letters)
    wait_until("the last transaction is visible", lambda: len(broker.consume(topic)) >= 2000)
    assert sorted(int(one.value()) for one in broker.consume(topic)) == list(range(2000))


def test_apply_creates_updates_exports_and_prunes_jobs(broker, cli):
    topic, file = unique("applied"), broker.work / "cluster.yaml"

    def apply(text, *flags, **expected):
        file.write_text(text)
        return cli.text("apply", "-f", file, *flags, **expected)

    text = f"topics:\n  {topic}: {{}}\nindexes:\n  i: {{topic: {topic}, vectors: {{field: v}}}}\nsinks:\n  s:\n    topic: {topic}\n    delta: table\n"
    assert f"delta: {broker.work}/table" in apply(text, says="applied 3 changes")
    assert apply(text + "    on_error: skip\n") == "~ sink s\n    on_error: stop -> skip\n"
    apply(text + "    partition_by: day\n", status=1, says=r"cluster.yaml:\d: cannot change `partition_by`")
    apply(text + "    colour: red\n", status=2, says=r"cluster.yaml:\d: sink s: unknown field `colour`")
    exported = cli.text("apply", "export")
    assert "vectors.field: v" in exported
    with mock.patch.dict(cli.environment, TAILWATER_ANALYTICS_URL=""):
        assert "sinks" not in cli.text("apply", "export", says="jobs and connectors are not exported")
    assert apply(exported, "--diff", "--prune") == ""
    apply("sinks: {}\nindexes: {}\n", "--prune", status=1, says="--allow-destructive")
    apply("sinks: {}\nindexes: {}\n", "--prune", "--allow-destructive", says="applied 2 changes")
