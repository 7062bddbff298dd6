"""What surrounds the console in production: an identity provider, a reverse proxy, and users with cookies."""

import html
import json
import re
import ssl
import urllib.error
import urllib.request
from pathlib import Path
from typing import NamedTuple
from urllib.parse import urlencode, urljoin

from system.harness.installation import OIDC_PROVIDER
from system.harness.ports import free_address, wait_for_port
from system.harness.process import Process
from system.harness.tools import tool
from system.harness.visitor import field

# HTTP Basic authentication needs these characters to be encoded.
CLIENT_SECRET = "s3cret +/%:&"


class IdentityProvider(Process):
    """oidc-provider over HTTPS, with clients for the consoles at `urls`. provider/provider.js describes its users."""

    def __init__(self, work, certificate, key, urls):
        super().__init__(work / "provider.log", {"NODE_PATH": f"{OIDC_PROVIDER}/node_modules"})
        self.work, self.address = work, free_address()
        self.issuer = f"https://{self.address}"
        settings = {"issuer": self.issuer, "certificate": certificate, "key": key, "secret": CLIENT_SECRET}
        (work / "provider.json").write_text(json.dumps({**settings, "consoles": urls}, default=str))

    def start(self):
        self.spawn("node", Path(__file__).parent / "provider/provider.js", "provider.json", cwd=self.work)
        wait_for_port(self.process, self.address)

    def count(self, event, user):
        """Returns how often the provider has logged `authorization_code`, `refresh_token` or `revoked` for a user."""
        return self.log.read_text().splitlines().count(f"{event} for {user}")


class Nginx(Process):
    """nginx with its default buffering and headers. It terminates TLS, and responds with 418 outside `locations`."""

    def __init__(self, work, address, certificate, key, locations):
        super().__init__(work / "nginx.log")
        self.work, self.address = work, address
        buffers = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
        (work / "nginx.conf").write_text(f"""
            daemon off;
            master_process off;
            pid {work}/nginx.pid;
            events {{}}
            http {{
                access_log {work}/access.log;
                {" ".join(f"{name}_temp_path {work}/nginx;" for name in buffers)}
                server {{
                    listen {address} ssl;
                    ssl_certificate {certificate};
                    ssl_certificate_key {key};
                    location / {{ return 418; }}
                    {locations}
                }}
            }}""")

    def start(self):
        self.spawn(tool("nginx"), "-e", "stderr", "-p", self.work, "-c", "nginx.conf")
        wait_for_port(self.process, self.address)

    def stray_requests(self):
        """Returns the requests that pages have sent to paths outside `locations`."""
        requests = re.findall(r'"\w+ (\S+) [^"]*" 418 ', (self.work / "access.log").read_text())
        return [path for path in requests if path != "/favicon.ico"]


class Page(NamedTuple):
    status: int
    url: str
    text: str


class User(urllib.request.HTTPRedirectHandler):
    """An HTTP client of the console at `url`, which keeps cookies and follows redirects as a browser does."""

    def __init__(self, url, ca):
        self.url, self.stop_at = url, None
        self.cookies = urllib.request.HTTPCookieProcessor()
        tls = urllib.request.HTTPSHandler(context=ssl.create_default_context(cafile=ca))
        self.opener = urllib.request.build_opener(self, self.cookies, tls, urllib.request.ProxyHandler({}))

    def redirect_request(self, request, response, code, message, headers, url):
        if self.stop_at and self.stop_at in url:
            return None
        return super().redirect_request(request, response, code, message, headers, url)

    def get(self, target, fields=None, **headers):
        """Requests a URL, or a path of the console. At a redirect to `stop_at`, the page's URL is its target."""
        url = self.url + target if target.startswith("/") else target
        body = None if fields is None else urlencode(fields).encode()
        headers = {"Origin": urljoin(url, "/").rstrip("/"), **headers}
        try:
            response = self.opener.open(urllib.request.Request(url, body, headers), timeout=60)
        except urllib.error.HTTPError as error:
            response = error
        with response:
            url = response.headers.get("Location", response.url)
            return Page(response.status, url, html.unescape(response.read().decode()))

    def sign_in(self, name, next="/topics"):
        """Signs in at the provider, and returns the last page."""
        page = self.get("/oidc/start?" + urlencode({"next": next}))
        return self.get(page.url, {"name": name}) if "Who are you?" in page.text else page

    def callback_url(self, name, next="/topics"):
        """Signs in at the provider, and returns the URL to which it redirects without requesting it."""
        self.stop_at = "/oidc/callback?"
        url = self.sign_in(name, next).url
        self.stop_at = None
        return url

    def is_signed_in(self):
        page = self.get("/topics")
        assert page.status == 200, page
        return "/sign-in" not in page.url

    def submit(self, path, **fields):
        return self.get(path, {"csrf": field(self.get("/topics").text, "csrf"), **fields})

    def change(self, kind, **fields):
        review = self.submit(f"/changes/{kind}", **fields)
        return self.submit("/confirm", id=field(review.text, "id")) if review.status == 200 else review
