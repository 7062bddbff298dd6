"""A catalog that requires SigV4 and vends the bucket's credentials."""

import hashlib
import hmac
import re
import threading
import urllib.parse
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from json import dumps

import pytest
import requests

from system.analytics.lake import Iceberg
from system.harness import stores

pytestmark = pytest.mark.brokers("standalone")


class SigningCatalog(BaseHTTPRequestHandler):
    """A proxy for the catalog of `server.lakehouse`, which vends `server.secret`."""

    def has_valid_signature(self, body):
        scope, names, signature = re.search(
            r"=catalog-user/(\d+/eu-west-1/glue/aws4_request), SignedHeaders=(.*), Signature=(.*)",
            self.headers["Authorization"],
        ).groups()
        path, _, query = self.path.partition("?")
        headers = "".join(f"{name}:{self.headers[name]}\n" for name in names.split(";"))
        request = "\n".join(
            [self.command, urllib.parse.quote(path), query, headers, names, hashlib.sha256(body).hexdigest()]
        )
        key = b"AWS4catalog-password"
        for part in [
            *scope.split("/"),
            "\n".join(
                ["AWS4-HMAC-SHA256", self.headers["X-Amz-Date"], scope, hashlib.sha256(request.encode()).hexdigest()]
            ),
        ]:
            key = hmac.digest(key, part.encode(), "sha256")
        return key.hex() == signature

    def respond(self, body):
        if not self.has_valid_signature(body):
            return 403, {"error": {"message": str(self.headers), "type": "Forbidden", "code": 403}}
        if self.path.startswith("/v1/config"):
            return 200, {"overrides": {"prefix": "arn%3Aaws%2Fbucket"}}
        lakehouse = self.server.lakehouse
        response = requests.request(
            self.command, lakehouse.catalog_url + self.path.replace("/arn%3Aaws%2Fbucket", ""), data=body, timeout=60
        )
        result = response.json()
        if "metadata" in result and self.headers["X-Iceberg-Access-Delegation"] == "vended-credentials":
            result["config"] = {"s3.endpoint": f"http://127.0.0.1:{lakehouse.port}", "client.region": "us-east-1"}
            secrets = {result["metadata"]["location"]: self.server.secret, "s3://": "less specific"}
            result["storage-credentials"] = [
                {"prefix": prefix, "config": {"s3.access-key-id": stores.USER, "s3.secret-access-key": secret}}
                for prefix, secret in secrets.items()
            ]
        return response.status_code, result

    def do_GET(self):
        status, result = self.respond(self.rfile.read(int(self.headers.get("Content-Length", 0))))
        self.send_response(status)
        self.end_headers()
        self.wfile.write(dumps(result).encode())

    do_POST = do_GET


def test_signed_requests_and_vended_credentials(broker, service, lake, lakehouse, cleanup):
    catalog = cleanup.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), SigningCatalog))
    catalog.lakehouse, catalog.secret = lakehouse, stores.SECRET
    threading.Thread(target=catalog.serve_forever, args=[0.05], daemon=True).start()
    cleanup.callback(catalog.shutdown)
    (service.secrets / "glue").write_text(
        "rest.signing-name=glue\nrest.signing-region=eu-west-1\nheader.X-Iceberg-Access-Delegation=vended-credentials"
    )
    topic, table, denied = broker.topic(), Iceberg(lake), Iceberg(lake)
    broker.produce(topic, [("a", {"n": 1})])
    for one, password in [(table, "catalog-password"), (denied, "wrong")]:
        (service.secrets / one.name).write_text(
            f"AWS_ACCESS_KEY_ID=catalog-user\nAWS_SECRET_ACCESS_KEY={password}\nAWS_SESSION_TOKEN=hidden\nAWS_ALLOW_HTTP=true"
        )
    settings = {
        "iceberg": f"http://127.0.0.1:{catalog.server_port}",
        "warehouse": "arn:aws/bucket",
        "catalog_secret": "glue",
        "mode": "merge",
    }
    sink = denied.settings() | settings | {"storage_secret": denied.name}
    response = service.request("POST", "/v1/sinks", {"name": denied.name, "topic": topic, "sink": sink})
    response.rejected(40002, "403")
    assert b"hidden" not in response.body
    lake.create(topic, [table], storage_secret=table.name, **settings)
    lake.caught_up([table])

    # A running sink switches to the latest credentials.
    catalog.secret = "hidden"
    broker.produce(topic, [("a", {"n": 2})])
    assert "hidden" not in str(service.wait_for_state("sinks", table.name, "retrying", "403"))
    catalog.secret = stores.SECRET
    assert lake.caught_up([table])[0].column("n") == [2]
