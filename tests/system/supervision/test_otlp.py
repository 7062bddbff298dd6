"""The OpenTelemetry exporter."""

import base64
import contextlib
import http.server
import json
import re
import socket
import ssl
import threading

from google.protobuf.json_format import ParseDict
from opentelemetry.proto.collector.metrics.v1.metrics_service_pb2 import ExportMetricsServiceRequest
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest

from system.harness.foreground import refused, serve
from system.harness.waiting import wait_until
from system.harness.web import get

MESSAGES = {"/v1/metrics": ExportMetricsServiceRequest, "/v1/traces": ExportTraceServiceRequest}


def with_base64_ids(fields):
    """OTLP's JSON has IDs in hexadecimal, where Protobuf's parser expects base64."""
    for name in {"traceId", "spanId", "parentSpanId"} & fields.keys():
        fields[name] = base64.b64encode(bytes.fromhex(fields[name])).decode()
    return fields


class Handler(http.server.BaseHTTPRequestHandler):
    """Parses each body with the official message definitions, which reject unknown fields."""

    protocol_version = "HTTP/1.1"

    def do_POST(self):
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])), object_hook=with_base64_ids)
        try:
            assert self.headers["Content-Type"] == "application/json"
            self.server.received.append((self.headers, ParseDict(body, MESSAGES[self.path]())))
        except Exception as error:  # noqa: BLE001
            self.server.errors.append(error)
        status, headers, response = self.server.response
        self.send_response(status)
        for name, value in {"Content-Length": len(response), **headers}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(response)

    def log_message(self, *_):
        pass


class Collector(http.server.ThreadingHTTPServer):
    """An OTLP/HTTP receiver that keeps what it receives."""

    def __init__(self):
        super().__init__(("127.0.0.1", 0), Handler)
        self.received, self.errors, self.response = [], [], (200, {}, b"{}")

    def handle_error(self, *_):
        """The broker may close a connection at any time."""

    def messages(self, kind):
        assert not self.errors, self.errors
        return [message for _, message in self.received if isinstance(message, kind)]

    def metrics(self):
        """Returns the latest version of each metric, by name."""
        messages = self.messages(ExportMetricsServiceRequest)
        return {
            metric.name: metric
            for message in messages
            for metric in message.resource_metrics[0].scope_metrics[0].metrics
        }

    def spans(self):
        return [
            span
            for message in self.messages(ExportTraceServiceRequest)
            for span in message.resource_spans[0].scope_spans[0].spans
        ]


@contextlib.contextmanager
def collecting(certificate=None, key=None):
    """Yields a collector and its URL."""
    with Collector() as collector:
        if certificate:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(certificate, key)
            collector.socket = context.wrap_socket(collector.socket, server_side=True)
        threading.Thread(target=collector.serve_forever, args=(0.02,), daemon=True).start()
        try:
            yield collector, f"http{'s' if certificate else ''}://127.0.0.1:{collector.server_port}"
        finally:
            collector.shutdown()


def attributes(item):
    return {pair.key: getattr(pair.value, pair.value.WhichOneof("value")) for pair in item.attributes}


def counter(broker, series):
    return int(re.search(rf"(?m)^tailwater_otlp_{series} (\d+)$", get(broker.url("admin") + "/metrics"))[1])


def test_otlp_exports_every_metric_and_slow_requests(work, started, certificates):
    ca, certificate, key = certificates
    (work / "headers").write_text("Authorization: Bearer a:b\n\nX-Tenant: one\n")
    flags = [
        "--otlp-ca",
        ca,
        "--otlp-headers",
        work / "headers",
        "--otlp-interval",
        "1s",
        "--otlp-slow-threshold",
        "1us",
        "--otlp-sample-rate",
        0,
    ]
    with (
        collecting(certificate, key) as (collector, url),
        started(*serve(work, "--admin", "127.0.0.1:0", "--otlp-endpoint", url, *flags)) as broker,
    ):
        broker.cli().run("produce", "t", "x", "-X", "client.id=traced")

        def scraped_names():
            text = get(broker.url("admin") + "/metrics")
            return 'api="Produce"' in text and {
                re.sub("_(bucket|sum|count)$", "", name) for name in re.findall(r"(?m)^\w+", text)
            }

        names = wait_until("/metrics has the request", scraped_names)
        wait_until(
            "every metric is exported",
            lambda: names <= {re.sub("_(sum|count)$", "", name) for name in collector.metrics()},
        )

        def produce_points():
            points = collector.metrics()["tailwater_request_seconds"].histogram.data_points
            return [point for point in points if attributes(point)["api"] == "Produce"]

        [point] = wait_until("the histogram is exported", produce_points)
        assert (
            point.count == sum(point.bucket_counts) == 1 and len(point.bucket_counts) == len(point.explicit_bounds) + 1
        ), point
        assert point.sum > 0 and 0 < point.start_time_unix_nano < point.time_unix_nano, point
        writes = collector.metrics()["tailwater_wal_writes_total"].sum
        assert writes.is_monotonic and writes.aggregation_temporality == 2 and writes.data_points[0].as_int > 0, writes
        [parent] = wait_until(
            "the request is traced", lambda: [span for span in collector.spans() if span.name == "Produce"]
        )
        expected = {"messaging.client.id": "traced", "tailwater.partition": "t-0", "tailwater.trace.reason": "slow"}
        assert expected.items() <= attributes(parent).items() and (len(parent.trace_id), len(parent.span_id)) == (
            16,
            8,
        ), parent
        stages = [
            span
            for span in collector.spans()
            if (span.trace_id, span.parent_span_id) == (parent.trace_id, parent.span_id)
        ]
        starts, ends = [span.start_time_unix_nano for span in stages], [span.end_time_unix_nano for span in stages]
        assert "wal_fsync" in [span.name for span in stages] and [parent.start_time_unix_nano, *ends] == [
            *starts,
            parent.end_time_unix_nano,
        ], stages
        assert {(headers["Authorization"], headers["X-Tenant"]) for headers, _ in collector.received} == {
            ("Bearer a:b", "one")
        }
        assert (
            attributes(collector.messages(ExportTraceServiceRequest)[0].resource_spans[0].resource)["service.name"]
            == "tailwater"
        )
        assert counter(broker, 'export_failures_total{signal="metrics"}') == 0


def test_otlp_samples_requests_without_the_admin_api(work, started):
    with (
        collecting() as (collector, url),
        started(*serve(work, "--otlp-endpoint", url, "--otlp-slow-threshold", "3600s")) as broker,
    ):
        broker.cli().run("topics", "list")
        [parent, *_] = wait_until("a request is sampled", collector.spans)
        assert attributes(parent)["tailwater.trace.reason"] == "sampled"
        wait_until("the metrics are exported", lambda: "tailwater_ready" in collector.metrics())
        broker.stop()
        assert (
            "OTLP" not in broker.log.read_text()
            and collector.metrics()["tailwater_ready"].gauge.data_points[0].as_int == 0
        )


def test_otlp_counts_failures(work, started, certificates):
    flags = ["--admin", "127.0.0.1:0", "--otlp-interval", "1s", "--log-format", "json"]
    _, certificate, key = certificates
    with collecting() as (elsewhere, elsewhere_url):
        for response, tls, says in [
            ((307, {"Location": f"{elsewhere_url}/v1/metrics"}, b""), (), "307"),
            ((200, {}, b" " * 100_000), (), "limit"),
            ((200, {}, b"{}"), (certificate, key), "certificate"),
        ]:
            with collecting(*tls) as (collector, url):
                collector.response = response
                with started(*serve(work, "--otlp-endpoint", url, *flags)) as broker:
                    [warning] = wait_until(
                        "the failure is logged", lambda broker=broker: broker.events("OTLP export failed")
                    )
                    assert says in warning["error"], warning
                    if tls:
                        broker.cli().run("topics", "list")
                        wait_until(
                            "the trace is counted", lambda broker=broker: counter(broker, "traces_dropped_total")
                        )
                        assert counter(broker, 'export_failures_total{signal="metrics"}') > 0
        assert not elsewhere.received


def test_otlp_stalled_collector_blocks_nothing(work, started):
    with socket.create_server(("127.0.0.1", 0)) as stalled:
        url = f"http://127.0.0.1:{stalled.getsockname()[1]}"
        with started(*serve(work, "--admin", "127.0.0.1:0", "--otlp-endpoint", url, "--log-format", "json")) as broker:
            stalled.settimeout(60)
            with stalled.accept()[0]:
                broker.cli().run("produce", "t", "x")
                assert "tailwater_ready 1" in get(broker.url("admin") + "/metrics")
                broker.stop()
            assert broker.events("abandoned the last OTLP export")


def test_otlp_invalid_settings_are_refused(work):
    (work / "headers").write_text("hunter2\n")
    refused(serve(work, "--otlp-endpoint", "localhost:4318"), "otlp-endpoint.*http://")
    refused(serve(work, "--otlp-endpoint", "http://localhost:4318/v1/traces"), "base URL")
    for flags, says in [
        (["--otlp-endpoint", "http://me:hunter2@localhost"], "without credentials"),
        (["--otlp-endpoint", "http://localhost", "--otlp-headers", "Authorization: hunter2"], "path of a file"),
        (["--otlp-endpoint", "http://localhost", "--otlp-headers", work / "headers"], "header 1 is not of the form"),
        (["--otlp-endpoint", "https://localhost", "--otlp-ca", work / "none.pem"], "otlp-ca.*none.pem"),
    ]:
        assert "hunter2" not in refused(serve(work, *flags), says)
