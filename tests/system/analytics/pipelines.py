"""A web server for HTTP sources and webhooks, and each kind of output with its reader."""

import http.server
import json
import ssl
import threading

from system.analytics.lake import Delta
from system.harness.deployment import unique


class WebServer(http.server.ThreadingHTTPServer):
    """It records requests, and sends the status and the body that `respond` returns for each. `identity` is a certificate and its key."""

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_POST(self):
            self.body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            self.status = None
            self.server.requests.append(self)
            self.status, body = self.server.respond(self)
            self.send_response_only(self.status)
            self.send_header("Location", "/elsewhere")
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        do_GET = do_POST

    def __init__(self, cleanup, respond=lambda _: (200, b""), identity=None):
        super().__init__(("127.0.0.1", 0), self.Handler)
        self.url, self.requests, self.respond = f"http://127.0.0.1:{self.server_port}/hook", [], respond
        if identity:
            (context := ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)).load_cert_chain(*identity)
            self.socket, self.url = (
                context.wrap_socket(self.socket, server_side=True),
                self.url.replace("http", "https"),
            )
        threading.Thread(target=self.serve_forever, args=(0.05,), daemon=True).start()
        cleanup.enter_context(self)
        cleanup.callback(self.shutdown)

    def accepted(self):
        """Returns the bodies as a receiver sees them that uses the idempotency key."""
        return list({it.headers["Idempotency-Key"]: it.body for it in self.requests if it.status == 200}.values())


def postgres_output(database, table, **settings):
    return {"postgres": {"url": database.url, "password_secret": "database", "table": f"public.{table}", **settings}}


def database_source(database, table, **settings):
    return {
        "database": {"postgres": database.url, "password_secret": "database", "tables": [f"public.{table}"], **settings}
    }


def new_output(kind, database, lake, cleanup):
    """Returns the settings of an output for values with the field `n`, and a function that reads those in order."""
    broker = lake.broker
    if kind == "postgres":
        database.sql(f"CREATE TABLE {(name := unique('t').replace('-', '_'))} (id serial, n int)")
        return postgres_output(database, name), lambda: [
            n for (n,) in database.sql(f"SELECT n FROM {name} ORDER BY id")
        ]
    if kind == "lake":
        table = Delta(lake)
        return {"lake": {**table.settings(), "commit_interval_ms": 100}}, lambda: table.column("n")
    if kind == "webhook":
        server = WebServer(cleanup)
        return {"webhook": {"url": server.url}}, lambda: [json.loads(it)["n"] for it in server.accepted()]
    topic = broker.topic()
    return {kind: topic if kind == "topic" else {"bootstrap": broker.bootstrap, "topic": topic}}, lambda: [
        json.loads(it.value())["n"] for it in broker.consume(topic)
    ]


def written(pipelines, name, count):
    def is_reached(status):
        assert status["state"] != "failed", status
        return status["records_written"] >= count

    return pipelines.wait(name, is_reached)


def alter(pipelines, name, **settings):
    pipelines.request("PUT", f"/{name}", pipelines.request("GET", f"/{name}").ok()["spec"] | settings).ok()
