"""The load on every service of a cluster, and the checks of its results.

A client of each protocol writes numbered records to `messages`, through changing nodes. A transform, a pipeline, a view,
an index, a Delta sink and the edge service read them. A capture and a merging sink copy a PostgreSQL table.
"""

import contextlib
import itertools
import json
import random
import threading
from collections import Counter, defaultdict

from deltalake import DeltaTable

from system.analytics.processors import table
from system.cluster.workload import assert_equal, start_thread
from system.edge.sites import site_file
from system.gateways import protocols
from system.gateways.protocols import GATEWAYS, TOPIC
from system.harness.ports import free_port
from system.harness.services import Endpoints
from system.harness.web import request

SESSION_RECORDS, PAUSE_S = 10, 0.5
SITE = "cluster"


def http(services, _cleanup):
    return lambda _key, value: request("POST", f"{services.urls['http']}/v1/topics/{TOPIC}/records", value).ok(), None


PROTOCOLS = [http, protocols.mqtt, protocols.amqp_stream, protocols.redis_channel, protocols.grpc, protocols.graphql]


class ServicesWorkload:
    """Adds every service to the nodes of a cluster that has not started. The first node forwards to `hub`."""

    def __init__(self, cluster, hub, database):
        self.cluster, self.hub, self.database = cluster, hub, database
        self.acknowledged, self.progress, self.last_errors = defaultdict(list), Counter(), {}
        self.stopping, self.threads = threading.Event(), []
        cluster.cleanup.callback(self.stopping.set)
        self.endpoints = [self._add_services(node) for node in cluster.nodes.values()]

    def _add_services(self, node):
        is_site = node.id == 1
        endpoints = Endpoints(
            self.cluster, ["console", "registry", "http", "analytics", *GATEWAYS, *["edge"] * is_site]
        )
        node.flags += [*endpoints.flags, "--analytics-postgres", f"127.0.0.1:{free_port()}"]
        if is_site:
            credentials, file = (
                self.hub.work / "site.properties",
                site_file({"heartbeat": "5s", "forward": {TOPIC: {}}}),
            )
            self.hub.command(
                "fleet",
                "enroll",
                SITE,
                "--credentials",
                credentials,
                "--upstream",
                self.hub.sasl_bootstrap,
                "-f",
                "-",
                stdin=file,
            )
            node.flags += ["--edge-upstream", credentials]
        return endpoints

    def analytics(self, *words):
        return self.cluster.command(*words, "--analytics-url", self.endpoints[0].urls["analytics"])

    def sql(self, statement):
        with self.database.connect() as connection:
            cursor = connection.execute(statement)
            return cursor.description and cursor.fetchall()

    def start(self):
        for endpoints in self.endpoints:
            endpoints.wait_until_ready()
        self.sql("CREATE TABLE stock (id int PRIMARY KEY, amount int); INSERT INTO stock VALUES (0, 0)")
        for client in PROTOCOLS:
            self._repeat(client.__name__, lambda services, client=client: self._write(client, services))
        self.wait_for_progress(PROTOCOLS)
        self._create_jobs()
        for action in (self._change_rows, self._query, self._use_registry, self._open_console):
            self._repeat(action.__name__, action)
        self.cluster.say("all services are in use")

    def _create_jobs(self):
        work, interval = self.cluster.work, ["--commit-interval", "10s"]
        self.analytics("transforms", "create", "transformed", "--jq", ".", "--input", TOPIC, "--output", "transformed")
        self.analytics(
            "pipelines", "create", "piped", "--source", f"{{topics: [{TOPIC}]}}", "--output", "{topic: piped}"
        )
        self.analytics("query", f"CREATE MATERIALIZED VIEW totals AS SELECT writer, count(*) FROM {TOPIC} GROUP BY 1")
        self.analytics("indexes", "create", "words", "--topic", TOPIC)
        self.analytics("sinks", "create", "appended", "--topic", TOPIC, "--delta", work / "appended", *interval)
        url = f"postgres://postgres@127.0.0.1:{self.database.port}/postgres"
        self.analytics("cdc", "create", "shop", "--postgres", url, "--tables", "public.stock", "--wait")
        self.analytics(
            "sinks",
            "create",
            "merged",
            "--topic",
            "shop.public.stock",
            "--delta",
            work / "merged",
            "--mode",
            "merge",
            *interval,
        )

    def _repeat(self, name, action):
        """Calls `action` with the services of any node until the end. It may fail, as long as `wait_for_progress` returns."""

        def run():
            while not self.stopping.wait(PAUSE_S * SESSION_RECORDS):
                try:
                    action(random.choice(self.endpoints))
                    self.progress[name] += 1
                except Exception as error:  # noqa: BLE001 - each client has its own errors for a killed server.
                    self.last_errors[name] = repr(error)

        self.progress[name] = 0
        self.threads.append(start_thread(run))

    def _write(self, client, services):
        with contextlib.ExitStack() as cleanup:
            (write, _), name = client(services, cleanup), client.__name__
            for _ in range(SESSION_RECORDS):
                value = json.dumps({"writer": name, "id": random.getrandbits(53)}).encode()
                write(f"from/{name}".encode(), value)
                self.acknowledged[name].append(value)
                self.stopping.wait(PAUSE_S)

    def _change_rows(self, _services):
        for _ in range(SESSION_RECORDS):
            changed, deleted = random.sample(range(100), 2)
            self.sql(
                f"INSERT INTO stock VALUES ({changed}, 1) ON CONFLICT (id) DO UPDATE SET amount = stock.amount + 1; DELETE FROM stock WHERE id = {deleted}"
            )

    def _query(self, services):
        request(
            "POST",
            f"{services.urls['analytics']}/v1/query",
            {"sql": f"SELECT writer, count(*) FROM {TOPIC} GROUP BY 1"},
        ).ok()

    def _use_registry(self, services):
        request(
            "POST", f"{services.urls['registry']}/subjects/s{random.randrange(20)}/versions", {"schema": '"long"'}
        ).ok()

    def _open_console(self, services):
        assert request("GET", f"{services.urls['console']}/topics").status == 200

    def wait_for_progress(self, clients=None):
        """Waits until each of the `clients`, or every thread, has completed another call."""
        before = self.progress.copy()
        for name in [it.__name__ for it in clients] if clients else before:
            try:
                self.cluster.wait(f"{name} makes progress", lambda name=name: self.progress[name] > before[name])
            except TimeoutError as error:
                raise TimeoutError(f"{error}; its last error was {self.last_errors.get(name)}") from None

    def finish(self):
        """Stops the clients. Checks that `messages` has all acknowledged records, and that each job has all of it once."""
        self.stopping.set()
        for thread in self.threads:
            thread.join()
        values, acknowledged = self._values(TOPIC), set(itertools.chain(*self.acknowledged.values()))
        assert not acknowledged - set(values), f"{TOPIC} lacks {list(acknowledged - set(values))[:5]}"
        records = [json.loads(it) for it in values]
        jobs = {
            "transforms": ["transformed"],
            "pipelines": ["piped"],
            "views": ["totals"],
            "indexes": ["words"],
            "cdc": ["shop"],
            "sinks": ["appended", "merged"],
        }
        for kind, names in jobs.items():
            for name in names:
                self.analytics(kind, "status", name, "--wait")
        for topic in ("transformed", "piped"):
            assert_equal(topic, [json.loads(it) for it in self._values(topic)], records)
        assert dict(table(self.cluster, "totals")) == Counter(it["writer"] for it in records)
        assert_equal(
            "the Delta table",
            [it["id"] for it in sorted(self._rows("appended"), key=lambda it: it["_offset"])],
            [it["id"] for it in records],
        )
        assert sorted((it["id"], it["amount"]) for it in self._rows("merged")) == self.sql(
            "SELECT * FROM stock ORDER BY id"
        )
        self.hub.wait(
            "all records are forwarded",
            lambda: [it.value() for it in self.hub.consume(f"sites.{SITE}.{TOPIC}")] == values,
        )
        self.cluster.say(
            f"{len(acknowledged)} records were acknowledged by the services, and every job has all {len(values)} once"
        )

    def _values(self, topic):
        return [it.value() for it in self.cluster.consume(topic)]

    def _rows(self, name):
        return DeltaTable(self.cluster.work / name).to_pyarrow_table(engine="datafusion").to_pylist()
