"""Uses the web console over plain HTTP."""

import http.client
import re
import ssl
from urllib.parse import urlencode

from system.harness.waiting import wait_until

MARKUP = "<img id=injected src=x>"


class Visitor:
    """An HTTP client with a cookie, which follows no redirects. With `ca`, it uses HTTPS."""

    def __init__(self, address, ca=None):
        self.address, self.cookie = address, ""
        self.tls = ca and ssl.create_default_context(cafile=ca)
        self.origin = f"{'https' if ca else 'http'}://{address}"

    def send(self, path, fields=None, **headers):
        if self.tls:
            connection = http.client.HTTPSConnection(self.address, timeout=60, context=self.tls)
        else:
            connection = http.client.HTTPConnection(self.address, timeout=60)
        headers = {"Cookie": self.cookie, "Origin": self.origin, **headers}
        connection.request("GET" if fields is None else "POST", path, urlencode(fields or {}), headers)
        return connection.getresponse()

    def get(self, path, status=200, fields=None, **headers):
        """Returns the body, and keeps the headers."""
        response = self.send(path, fields, **headers)
        self.headers, body = response.headers, response.read().decode()
        assert status in (None, response.status), (path, response.status, body)
        return body

    def sign_in(self, user, status=303, password="secret", mechanism="SCRAM-SHA-512", token=""):
        self.get("/sign-in", status, {"mechanism": mechanism, "user": user, "password": password, "token": token})
        self.cookie = self.headers.get("Set-Cookie", "").partition(";")[0]
        return self

    def plan(self, kind, **fields):
        """Returns the fields of the confirmation form."""
        page = self.get(f"/changes/{kind}", 200, {"csrf": field(self.get("/brokers"), "csrf"), **fields})
        return {name: field(page, name) for name in ("csrf", "id")}

    def change(self, kind, status=303, **fields):
        return self.get("/confirm", status, self.plan(kind, **fields))

    def shows(self, path, text):
        """Waits for `text`, because Kafka's brokers learn of a change after its controller has responded."""
        wait_until(f"{path} shows {text}", lambda: text in self.get(path, None))


def field(page, name):
    return re.search(f'name="{name}" value="(\\w+)"', page)[1]
