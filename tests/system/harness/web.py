"""An HTTP client for the services."""

import base64
import http.client
import json
import ssl
import urllib.parse
import urllib.request
from dataclasses import dataclass

from system.harness.ports import free_port

# What a client sees while a server is down, or is killed in mid-response.
DISCONNECTED = (OSError, http.client.HTTPException)


def threaded_client_tls(ca):
    """Returns a TLS context for `websockets.sync.client`, which reads in one thread while it writes in another.

    OpenSSL does not support that. If a TLS 1.3 session ticket arrives during the write of the upgrade request, the client
    can lose the request. TLS 1.2 sends nothing after its handshake.
    """
    context = ssl.create_default_context(cafile=ca)
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    return context


@dataclass
class Response:
    status: int
    headers: http.client.HTTPMessage
    body: bytes

    @property
    def json(self):
        return json.loads(self.body)

    def ok(self, status=200):
        assert self.status == status, (self.status, self.body[:2000])
        return self.json if self.body else None

    def rejected(self, code, says=""):
        """Asserts an error code, whose first three digits are the status."""
        error = self.ok(int(str(code)[:3]))
        assert error["error_code"] == code and says in error["message"], error


def send_request(method, url, body=None, headers=None, user=None, ca=None):
    """Sends a request, and returns its connection. A body that is not bytes is sent as JSON."""
    parts, headers = urllib.parse.urlsplit(url), dict(headers or {})
    if parts.scheme == "https":
        connection = http.client.HTTPSConnection(
            parts.netloc, timeout=90, context=ssl.create_default_context(cafile=ca)
        )
    else:
        connection = http.client.HTTPConnection(parts.netloc, timeout=90)
    if body is not None and not isinstance(body, bytes):
        body = json.dumps(body).encode()
        headers.setdefault("Content-Type", "application/json")
    if user:
        headers["Authorization"] = "Basic " + base64.b64encode(user.encode()).decode()
    connection.request(method, url[len(f"{parts.scheme}://{parts.netloc}") :], body, headers)
    return connection


def open_request(method, url, body=None, headers=None, user=None, ca=None):
    """Sends a request, and returns the response before its body is read."""
    return send_request(method, url, body, {"Connection": "close", **(headers or {})}, user, ca).getresponse()


def request(*arguments, **options):
    with open_request(*arguments, **options) as response:
        return Response(response.status, response.headers, response.read())


def get(url, ca=None):
    """Returns the text of a page. Follows redirects, and raises `HTTPError` for an error status."""
    context = ca and ssl.create_default_context(cafile=ca)
    with urllib.request.urlopen(url, timeout=60, context=context) as response:
        return response.read().decode()


def events(response):
    """Yields the type, ID and data of each Server-Sent Event, and "keep-alive" for a comment."""
    assert response.status == 200, (response.status, response.read())
    fields = {}
    for line in response:
        if not line.endswith(b"\n"):
            return
        name, _, value = line.decode().rstrip("\n").partition(":")
        if line.startswith(b":"):
            yield "keep-alive", None, None
        elif name:
            fields[name] = value.removeprefix(" ")
        elif line == b"\n" and "data" in fields:
            yield fields.get("event", "message"), fields.get("id"), json.loads(fields["data"])
            fields = {}


def local_url(scheme="http"):
    return f"{scheme}://127.0.0.1:{free_port()}"


def authority(url):
    return url.split("://")[1]
