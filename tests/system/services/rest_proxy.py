"""A client of the REST Proxy v2 API."""

import base64
import contextlib
import json

from system.harness.deployment import unique
from system.harness.waiting import wait_until
from system.harness.web import send_request

V2 = "application/vnd.kafka.v2+json"


def media_type(format):
    return f"application/vnd.kafka.{format}.v2+json"


def send(method, url, body=None, content_type=V2, accept=None, login=None):
    """Sends a request and returns its connection. A body of bytes is sent as it is, any other as JSON."""
    headers = {"Accept": accept} if accept else {}
    if body is not None:
        headers["Content-Type"] = content_type
    return send_request(method, url, body, headers, login)


def call(method, url, body=None, status=200, **headers):
    """Checks the status of a request, and returns its parsed body."""
    with contextlib.closing(send(method, url, body, **headers)) as connection:
        response = connection.getresponse()
        text = response.read()
    assert response.status == status, f"{method} {url}: {response.status} {text[:500]!r}, expected {status}"
    assert not text or "json" in response.getheader("Content-Type"), response.getheaders()
    return json.loads(text) if text else None


def fails(code, method, url, body=None, **headers):
    """Checks the error code of a request, and returns its message."""
    error = call(method, url, body, status=code if code < 1000 else code // 100, **headers)
    assert error["error_code"] == code and error["message"], f"{method} {url}: {error}, expected {code}"
    return error["message"]


def create_topic(http_url, partitions=1, name=None, configs=None):
    name = name or unique("rest")
    body = {"name": name, "partitions": partitions, "configs": configs or {}}
    call("POST", f"{http_url}/v1/topics", body, status=201, content_type="application/json")
    return name


def produce(http_url, topic, records, format="json", **schemas):
    response = call(
        "POST", f"{http_url}/topics/{topic}", {"records": records, **schemas}, content_type=media_type(format)
    )
    assert [it["error"] for it in response["offsets"]] == [None] * len(records), response
    return response


def produce_values(http_url, topic, values, partition=0):
    produce(http_url, topic, [{"value": value, "partition": partition} for value in values])


def end_offset(http_url, topic):
    return call("GET", f"{http_url}/topics/{topic}/partitions/0/offsets")["end_offset"]


def b64(data):
    return base64.b64encode(data).decode()


def partitions_of(topic, *indexes):
    return {"partitions": [{"topic": topic, "partition": index} for index in indexes or [0]]}


def offset_of(topic, offset):
    return {"offsets": [{"topic": topic, "partition": 0, "offset": offset}]}


class Consumer:
    """A consumer instance, which is deleted at the end of a `with` block."""

    def __init__(self, http_url, format="json", group=None, config=None):
        self.format, self.group = format, group or unique("group")
        defaults = {"format": format, "auto.offset.reset": "earliest", "auto.commit.enable": "false"}
        self.url = call("POST", f"{http_url}/consumers/{self.group}", {**defaults, **(config or {})})["base_uri"]

    def __enter__(self):
        return self

    def __exit__(self, *_):
        call("DELETE", self.url, status=204)

    def post(self, path, body):
        call("POST", f"{self.url}/{path}", body, status=204)

    def assign(self, topic, *indexes):
        self.post("assignments", partitions_of(topic, *indexes))

    def assigned(self):
        return [it["partition"] for it in call("GET", f"{self.url}/assignments")["partitions"]]

    def poll(self, query="timeout=300"):
        return call("GET", f"{self.url}/records?{query}", accept=media_type(self.format))

    def read(self, count):
        records = []
        wait_until(f"{count} records are read", lambda: records.extend(self.poll()) or len(records) >= count)
        return records

    def values(self, count):
        return [record["value"] for record in self.read(count)]

    def commit(self, body=None):
        assert call("POST", f"{self.url}/offsets", body) == []

    def committed(self, topic):
        offsets = call("GET", f"{self.url}/offsets", partitions_of(topic))["offsets"]
        return offsets[0]["offset"] if offsets else None
