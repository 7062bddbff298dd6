"""The console under a path behind nginx, with sign-in through OpenID Connect.

Most tests share one broker. Its console is at /kafka, where nginx keeps the path and the Host header. A second console
is at /tools/kafka, where nginx strips the path and replaces the Host header.
"""

import contextlib
import json
import re
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import parse_qsl, urlencode, urlsplit

import pytest

from system.console.counterparts import CLIENT_SECRET, IdentityProvider, Nginx, User
from system.harness.browser import Browser
from system.harness.deployment import AUTHORIZER_CLASS
from system.harness.foreground import Foreground, refused, serve
from system.harness.mosquitto import self_signed_certificate
from system.harness.ports import free_address, wait_for_port
from system.harness.visitor import field
from system.harness.waiting import wait_until


def flags_of(settings):
    """Returns the flags for a dictionary of settings, without those that are None."""
    flags = []
    for name, value in settings.items():
        if value is not None:
            flags += [f"--{name}={value}"] if name.startswith("console") else ["--set", f"{name}={value}"]
    return flags


class Site:
    """A provider that has not been started, nginx, and a broker with ACLs and a console."""

    def __init__(self, work, cleanup):
        self.work, self.cleanup = work, cleanup
        self.ca, key = self_signed_certificate(work, names="IP:127.0.0.1,DNS:localhost")
        self.audit_log = work / "audit"
        (work / "secret").write_text(f"{CLIENT_SECRET}\n")
        (work / "password").write_text("secret")

        # For a browser, localhost and the provider's 127.0.0.1 are different sites.
        proxy, kept, self.stripped_address, self.spare_address = (free_address() for _ in range(4))
        origin = f"https://localhost:{proxy.split(':')[1]}"
        self.url, self.stripped_url, self.spare_url = f"{origin}/kafka", f"{origin}/tools/kafka", f"{origin}/spare"
        locations = f"""
            location /kafka {{ proxy_pass http://{kept}; proxy_set_header Host $http_host; }}
            location /tools/kafka/ {{ proxy_pass http://{self.stripped_address}/; }}
            location /spare {{ proxy_pass http://{self.spare_address}; }}"""
        self.nginx = Nginx(work, proxy, self.ca, key, locations)
        self.provider = IdentityProvider(work, self.ca, key, [self.url, self.stripped_url, self.spare_url])
        cleanup.callback(self.nginx.kill)
        cleanup.callback(self.provider.kill)
        self.nginx.start()

        self.oidc = {
            "console-oidc-issuer": self.provider.issuer,
            "console-oidc-client-id": "console",
            "console-oidc-client-secret": work / "secret",
            "console-oidc-parameters": "resource=urn:kafka",
            "console-oidc-ca": self.ca,
        }
        self.settings = {
            **self.oidc,
            "services": "console,registry",
            "registry": free_address(),
            "services-user": f"registry={work / 'password'}",
            "registry-client-config": work / "registry.properties",
            "console": kept,
            "console-url": f"{self.url}/",
            "console-messages": "true",
            "admin": free_address(),
            "audit-log": self.audit_log,
            "first-user": f"admin={work / 'password'}",
            "authorizer.class.name": AUTHORIZER_CLASS,
            "super.users": "User:admin;User:root",
            "roles": "readers=Group:team-of-crowd",
            "sasl.enabled.mechanisms": "SCRAM-SHA-512,OAUTHBEARER",
            "sasl.oauthbearer.jwks.endpoint.url": f"{self.provider.issuer}/jwks",
            "sasl.oauthbearer.expected.issuer": self.provider.issuer,
            "sasl.oauthbearer.expected.audience": "kafka,public",
            "sasl.oauthbearer.sub.claim.name": "preferred_username",
            "sasl.oauthbearer.clock.skew.seconds": 0,
        }
        (work / "registry.properties").write_text(
            "security.protocol=SASL_PLAINTEXT\nsasl.mechanism=SCRAM-SHA-512\nsasl.username=registry\nsasl.password=secret\n"
        )

    def serve(self, **changes):
        """Returns the broker's arguments."""
        return serve(self.work, "--listen", f"SASL_PLAINTEXT://{free_address()}", *flags_of(self.settings | changes))

    def start_broker(self):
        broker = Foreground(self.work / "broker.log", self.serve(), environment={"SSL_CERT_FILE": str(self.ca)})
        self.broker = self.cleanup.enter_context(broker)
        self.bootstrap = broker.address()

    def console(self, url, address, changes):
        """Starts a console in a process of its own."""
        settings = self.oidc | {"console": address, "console-url": url, "console-messages": "true"} | changes
        words = ["services", "--services", "console", "-b", self.bootstrap, "-X", "security.protocol=SASL_PLAINTEXT"]
        words += ["-X", "sasl.mechanism=SCRAM-SHA-512,OAUTHBEARER"]
        console = Foreground(self.work / f"{url.rpartition('/')[2]}.log", [*words, *flags_of(settings)])
        wait_for_port(console.process, address)
        return console

    def spare_console(self, changes):
        return self.console(self.spare_url, self.spare_address, changes)

    def user(self, url=None):
        return User(url or self.url, self.ca)

    def signed_in(self, name, url=None):
        user = self.user(url)
        page = user.sign_in(name)
        assert (page.status, page.url) == (200, f"{user.url}/topics"), page
        return user

    def allow(self, principal, operation, topic):
        acl = {"permission": "ALLOW", "operation": operation, "resource": "TOPIC", "pattern": "LITERAL"}
        assert self.root.change("create-acl", principal=principal, name=topic, **acl).status == 200


@pytest.fixture(scope="module")
def site(work_dir):
    with work_dir("single-sign-on") as work, contextlib.ExitStack() as cleanup:
        site = Site(work, cleanup)
        site.provider.start()
        site.start_broker()
        cleanup.enter_context(site.console(site.stripped_url, site.stripped_address, {}))
        site.root = site.signed_in("root")
        for topic in ("orders", "payroll"):
            assert site.root.change("create-topic", topic=topic, partitions=1).status == 200
        yield site


@pytest.fixture
def browser(site):
    """A new browser. A script error, a violated security policy or a request outside the base path fails the test."""
    with Browser() as browser:
        browser.call("Security.setIgnoreCertificateErrors", ignore=True)
        yield browser
        assert not browser.problems
    assert not site.nginx.stray_requests()


def sign_in(browser, url, name):
    assert "Sign in" in browser.open(url)
    browser.click("#oidc")
    browser.wait_for("Who are you?")
    browser.submit("form", name=name)
    browser.wait_for(name, "aside")


def alert(page):
    return re.sub("</?code>", "", re.search(r'role="alert">(.*?)</p>', page.text)[1])


@pytest.mark.parametrize("proxy", ["keeps", "strips"])
def test_console_works_under_a_path(site, browser, proxy):
    url = site.url if proxy == "keeps" else site.stripped_url
    deep_link = f"{url}/topic?name=orders&tab=configs"
    sign_in(browser, deep_link, "root")
    assert browser.evaluate("location.href") == deep_link

    cookies = browser.call("Network.getCookies")["cookies"]
    assert len(cookies) == 2
    for cookie in cookies:
        assert cookie["path"] == urlsplit(url).path and cookie["secure"] and cookie["httpOnly"], cookie

    # A search stays on its page.
    browser.evaluate(
        "{ const q = document.querySelector('[type=search]'); q.value = 'cleanup'; q.dispatchEvent(new Event('input', {bubbles: true})) }"
    )
    wait_until("the search is applied", lambda: "retention.ms" not in browser.text("[data-rows]"))
    assert "cleanup.policy" in browser.text("[data-rows]")
    assert browser.evaluate("location.href").startswith(f"{url}/topic?")

    # A change redirects to a page of the console, and a live tail passes the proxy's buffer.
    browser.open(f"{url}/topics")
    browser.click("[data-open=create-topic]")
    browser.submit("#create-topic form", topic=proxy)
    browser.submit("#review form")
    browser.wait_for(f"Created topic {proxy}.")
    browser.open(f"{url}/messages?topic={proxy}&from=live")
    browser.wait_for("Live.", "#tail-status")
    site.root.change("produce", topic=proxy, value="through the proxy")
    browser.wait_for("through the proxy", "#tail")
    browser.click("#tail a")
    browser.wait_for("Browse from here")

    # Signing out also ends the session at the provider, which therefore asks for the name again.
    revoked = site.provider.count("revoked", "root")
    browser.click("form.user button")
    browser.wait_for("Leave the provider")
    wait_until("the refresh token is revoked", lambda: site.provider.count("revoked", "root") > revoked)
    browser.click("button")
    browser.wait_for("Sign in with single sign-on")
    sign_in(browser, url, "alice")


def test_no_page_links_outside_the_base_path(site):
    site.root.change("produce", topic="orders", value="first")
    site.root.change("register-schema", subject="orders-value", format="AVRO", schema='"string"')
    visited, waiting = {}, ["./"]
    while waiting:
        link = waiting.pop()
        parts = urlsplit(link)
        kind = (parts.path, dict(parse_qsl(parts.query)).get("tab"))
        if kind in visited:
            continue
        visited[kind] = page = site.root.get(link[1:])
        for attribute, target in re.findall(
            r'(?<!<base) (href|src|action|formaction|data-stream)="([^"]*)"', page.text
        ):
            assert target.startswith("./"), (link, attribute, target)
            if attribute == "href" and "__" not in target and "_schemas" not in target:
                waiting.append(target)
    assert {"./message", "./broker", "./latency", "./schema"} <= {path for path, _ in visited}


def test_user_has_exactly_their_own_acls_and_is_audited_by_name(site):
    def audited(log, text):
        entries = [json.loads(line) for line in log.read_text().split("\n")[:-1] if text in line]
        return {entry.get("actor", entry)["user"]["name"] for entry in entries}

    site.allow("User:bob", "CREATE", "of-bob")
    site.allow("User:bob", "READ", "orders")
    bob = site.signed_in("bob")
    topics = bob.get("/topics").text
    assert "orders" in topics and "payroll" not in topics
    assert "Not authorized" not in bob.get("/messages?topic=orders").text
    assert "Not authorized" in bob.get("/messages?topic=payroll").text
    assert bob.change("produce", topic="orders", value="forged").status == 403
    assert bob.get("/schemas").status == 200

    # Every log has the name that ACLs use, although the token's subject is id-bob.
    assert bob.change("create-topic", topic="of-bob").status == 200
    wait_until("the change is audited", lambda: "bob" in audited(site.audit_log, '"CreateTopics"'))
    assert wait_until("the registry audits", lambda: audited(site.work / "audit.services", "bob")) == {"bob"}
    log = site.broker.log.read_text()
    [applied] = [line for line in log.splitlines() if "Create topic `of-bob`" in line]
    assert '"bob"' in applied and "eyJ" not in log and CLIENT_SECRET not in log


def test_user_in_many_groups_gets_their_role_and_signs_out(site, browser):
    site.allow("Role:readers", "READ", "payroll")
    sign_in(browser, f"{site.url}/topics", "crowd")
    assert "payroll" in browser.text() and "orders" not in browser.text()
    browser.click("form.user button")
    browser.wait_for("Leave the provider")


def test_token_whose_groups_are_unknown_is_rejected_with_the_reason(site):
    page = site.user().sign_in("numbered")
    assert page.status == 401 and "groups claim is not an array of strings" in page.text


def test_password_works_beside_the_provider_unless_excluded(site):
    credentials = {"mechanism": "SCRAM-SHA-512", "user": "admin", "password": "secret", "next": "/groups"}
    assert site.user(site.stripped_url).get("/sign-in", credentials).url == f"{site.stripped_url}/groups"

    with site.spare_console({"console-oidc-only": "true"}):
        user = site.user(site.spare_url)
        assert "password" not in user.get("/sign-in").text
        assert user.get("/sign-in", credentials).status == 400
        assert not user.is_signed_in()
        site.signed_in("alice", site.spare_url)


def test_public_client_presents_the_id_token(site):
    changes = {"client-id": "public", "client-secret": None, "parameters": None, "token": "id"}
    with site.spare_console({f"console-oidc-{name}": value for name, value in changes.items()}):
        assert "payroll" in site.signed_in("root", site.spare_url).get("/topics").text


def test_callback_works_only_in_the_browser_that_started_it(site):
    victim, attacker = site.user(), site.user()
    callback = attacker.callback_url("mallory")
    assert "another browser" in alert(victim.get(callback))

    # The victim's own sign-in fits neither the attacker's state nor, because of PKCE, the attacker's code.
    own = dict(parse_qsl(urlsplit(victim.callback_url("alice")).query))
    assert victim.get(callback).status == 400
    injected = own | {"code": dict(parse_qsl(urlsplit(callback).query))["code"]}
    assert "invalid_grant" in alert(victim.get(f"/oidc/callback?{urlencode(injected)}"))
    assert "Call us" not in victim.get("/oidc/callback?state=x&error=Call+us").text
    assert not victim.is_signed_in()


def test_several_tabs_and_the_back_button_keep_the_session(site):
    user = site.user()
    first, second = user.callback_url("carol", "/groups"), user.callback_url("carol", "/brokers")
    for callback, path in ((first, "/groups"), (second, "/brokers"), (first, "/groups")):
        assert user.get(callback).url == site.url + path
    assert site.provider.count("authorization_code", "carol") == 1


def test_forged_requests_are_rejected(site):
    for next in ("//attacker.example", "https://attacker.example", "/\\attacker.example"):
        assert site.user().sign_in("alice", next).url == f"{site.url}/"

    user = site.signed_in("alice", site.stripped_url)
    fields = {"csrf": field(user.get("/topics").text, "csrf")}
    for origin in ("https://attacker.example", "https://localhost", "null"):
        assert user.get("/sign-out", fields, Origin=origin).status == 403
    assert user.is_signed_in()
    assert "DNS rebinding" in user.get(f"{site.url}/topics", Host="attacker.example").text


def test_refusal_by_the_provider_is_shown(site):
    page = site.user().sign_in("denied")
    assert page.status == 401 and "access_denied (<b>not assigned</b>)" in alert(page)


@pytest.mark.parametrize(
    ("name", "value", "advice"),
    [
        ("ca", None, "For a private CA, set --console-oidc-ca"),
        ("issuer", "{issuer}/", "Set --console-oidc-issuer to exactly that"),
        ("issuer", "{issuer}/realms/other", "HTTP status 404"),
        ("client-secret", "{work}/password", "Check --console-oidc-client-id and --console-oidc-client-secret"),
        ("parameters", None, "opaque and not a JWT"),
        ("parameters", "resource=urn:billing", 'whose audience is "billing"'),
    ],
)
def test_mistake_that_only_the_provider_reveals_is_explained(site, name, value, advice):
    value = value and value.format(issuer=site.provider.issuer, work=site.work)
    with site.spare_console({f"console-oidc-{name}": value}):
        user = site.user(site.spare_url)
        assert advice in alert(user.sign_in("alice"))
        assert not user.is_signed_in()


@pytest.mark.parametrize(
    ("name", "value", "says"),
    [
        ("console-url", None, "set --console-url"),
        ("console-url", "/kafka", "expected a URL such as"),
        ("console-url", "http://tools.example", "would cross the network unencrypted"),
        ("console-oidc-issuer", None, "needs --console-oidc-issuer"),
        ("console-oidc-issuer", "http://idp.example", "expected an https:// URL"),
        ("console-oidc-issuer", "https://idp.example/.well-known/openid-configuration", "expected the issuer"),
        ("console-oidc-client-id", None, "set --console-oidc-client-id"),
        ("console-oidc-client-secret", "hunter2", r"console-oidc-client-secret.*\[hidden\]"),
        ("console-oidc-parameters", "state=x", "sets the parameter state itself"),
        ("console-oidc-ca", "/dev/null", "console-oidc-ca"),
        ("sasl.enabled.mechanisms", "SCRAM-SHA-512", "must have OAUTHBEARER"),
    ],
)
def test_wrong_setting_fails_the_startup(work, cleanup, name, value, says):
    assert "hunter2" not in refused(Site(work, cleanup).serve(**{name: value}), says)


def test_broker_and_console_start_without_the_provider(work, cleanup):
    site = Site(work, cleanup)
    site.start_broker()
    assert site.broker.url("console") == site.url
    wait_until("the console warns", lambda: "cannot use its identity provider" in site.broker.log.read_text())

    page = site.user().sign_in("root")
    assert page.status == 502 and "Check that the provider is running" in alert(page)
    admin = site.user()
    admin.get("/sign-in", {"mechanism": "SCRAM-SHA-512", "user": "admin", "password": "secret"})
    assert admin.is_signed_in()

    site.provider.start()
    wait_until("the broker has the provider's keys", lambda: site.user().sign_in("root").status == 200, pause_max_s=1)


def test_hung_provider_delays_only_sign_ins(site):
    with ThreadPoolExecutor(16) as threads, site.provider.paused():
        attempts = [threads.submit(site.user().get, "/oidc/start") for _ in range(16)]
        while not any(attempt.done() for attempt in attempts):
            assert site.root.get("/schemas").status == 200
    assert any("timeout" in attempt.result().text for attempt in attempts)


def test_session_is_renewed_until_the_provider_refuses(site, browser):
    def renewals(name):
        return site.provider.count("refresh_token", name)

    def has_outlived_first_token():
        # The provider would revoke the session if two of these requests used the same refresh token.
        assert all(threads.map(lambda _: busy.is_signed_in(), range(4)))
        return renewals("brief-busy") >= 3 and renewals("brief-tail") >= 3

    site.allow("User:brief-tail", "READ", "orders")
    sign_in(browser, f"{site.url}/messages?topic=orders&from=live", "brief-tail")
    busy, idle, once = (site.signed_in(name) for name in ("brief-busy", "brief-idle", "brief-once"))
    with ThreadPoolExecutor(4) as threads:
        wait_until("the tokens are renewed three times", has_outlived_first_token, 120, pause_max_s=0.5)

    site.root.change("produce", topic="orders", value="after renewals")
    browser.wait_for("after renewals", "#tail")
    assert renewals("brief-idle") == 0 and idle.is_signed_in()
    assert not once.is_signed_in()

    (site.work / "disabled-brief-busy").touch()
    wait_until("the disabled user is signed out", lambda: not busy.is_signed_in(), pause_max_s=0.5)


def test_session_survives_an_outage_of_the_provider(site, cleanup):
    user = site.signed_in("brief-patient")
    outage = site.work / "outage"
    cleanup.callback(outage.unlink, missing_ok=True)
    outage.touch()
    wait_until("the token expires", lambda: "could not be renewed" in user.get("/topics").text, pause_max_s=0.5)
    assert site.root.is_signed_in()

    outage.unlink()
    wait_until("the token is renewed", lambda: user.get("/topics").status == 200, pause_max_s=0.5)
    assert user.is_signed_in()
