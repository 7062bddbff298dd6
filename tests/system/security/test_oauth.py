"""OAuth tokens, JWKS documents and SCRAM messages, sent to this broker and to a real Kafka.

Each case names the principal that it must yield, or None if authentication must fail with error 58.
"""

import base64
import json
import os
import ssl
import subprocess
import time
import urllib.error
import urllib.request

import pytest

from system.harness.cluster import Standalone
from system.harness.deployment import AUTHORIZER_CLASS
from system.harness.ports import free_address, wait_for_port
from system.harness.sasl import AUTHENTICATION_FAILED, SASL_AUTHENTICATE, Connection
from system.harness.waiting import wait_until

PACKAGE = "org.apache.kafka.common.security.oauthbearer"
MODULE = f"{PACKAGE}.OAuthBearerLoginModule required"
SIGNED = {
    "oauthbearer.sasl.server.callback.handler.class": f"{PACKAGE}.OAuthBearerValidatorCallbackHandler",
    "oauthbearer.sasl.jaas.config": f"{MODULE};",
}
UNSECURED = {
    **SIGNED,
    "oauthbearer.sasl.server.callback.handler.class": f"{PACKAGE}.internals.unsecured.OAuthBearerUnsecuredValidatorCallbackHandler",
}
OPTIONS = 'unsecuredValidatorRequiredScope="read write" unsecuredValidatorPrincipalClaimName=email unsecuredValidatorScopeClaimName="scp"'
LISTENERS = {
    "defaults": {**SIGNED, "sasl.enabled.mechanisms": "OAUTHBEARER,SCRAM-SHA-256",
                 "scram-sha-256.sasl.jaas.config": "org.apache.kafka.common.security.scram.ScramLoginModule required;"},
    "strict": {**SIGNED, "sasl.oauthbearer.expected.audience": "kafka,other", "sasl.oauthbearer.expected.issuer": "https://idp"},
    "renamed": {**SIGNED, "sasl.oauthbearer.sub.claim.name": "email", "sasl.oauthbearer.scope.claim.name": "scp", "sasl.oauthbearer.clock.skew.seconds": "3600"},
    "nested": {**SIGNED, "sasl.oauthbearer.groups.claim.name": "realm_access.roles"},
    "unsecured": UNSECURED,
    "scoped": {**UNSECURED, "oauthbearer.sasl.jaas.config": f'{MODULE} unsecuredLoginStringClaim_sub="broker" {OPTIONS} unsecuredValidatorAllowableClockSkewMs="3600000";'},
}  # fmt: skip
# The smallest P-256 private key whose public x coordinate begins with a zero byte, in SEC 1 DER.
SHORT_EC_KEY = bytes.fromhex("30310201010420") + (379).to_bytes(32, "big") + bytes.fromhex("a00a06082a8648ce3d030107")
TOKEN_REQUEST_NOT_ALLOWED, INVALID_PRINCIPAL_TYPE = 64, 67
INCREMENTAL_ALTER_CONFIGS = 44

pytestmark = pytest.mark.brokers("standalone", "kafka")


def openssl(*words, data=None):
    return subprocess.run(["openssl", *map(str, words)], input=data, check=True, capture_output=True).stdout


def url64(data):
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


class Provider:
    """An identity provider with an RSA, an EC and an Ed25519 key, published in several spellings."""

    def __init__(self, work):
        self.work, self.jwks, self.now = work, work / "jwks.json", int(time.time())
        openssl("genrsa", "-out", work / "rsa", 2048)
        openssl("ec", "-inform", "DER", "-out", work / "ec", data=SHORT_EC_KEY)
        openssl("genpkey", "-algorithm", "ed25519", "-out", work / "ed")
        n = bytes.fromhex(openssl("rsa", "-in", work / "rsa", "-noout", "-modulus").decode().split("=")[1].strip())
        point, ed = (openssl("pkey", "-in", work / key, "-pubout", "-outform", "DER") for key in ("ec", "ed"))
        x, y = point[-64:-32], point[-32:]
        rsa, ec = (
            {"kty": "RSA", "n": url64(n), "e": "AQAB"},
            {"kty": "EC", "crv": "P-256", "x": url64(x), "y": url64(y)},
        )
        keys = {
            "unknown-type": {"kty": "future"}, "incomplete": {"kty": "RSA"}, "unknown-curve": {**ec, "crv": "future"},
            "rsa": {**rsa, "alg": "RS256", "use": "sig"}, "bare": rsa, "unknown-alg": {**rsa, "alg": "future"},
            "leading-zero": {**rsa, "n": url64(b"\0" + n), "e": url64(b"\0\1\0\1")},
            "padded": {**rsa, "n": base64.urlsafe_b64encode(n).decode()}, "standard-base64": {**rsa, "n": base64.encodebytes(n).decode()},
            "encrypts": {**rsa, "use": "enc"}, "other-use": {**rsa, "use": "tls"},
            "verifies": {**rsa, "key_ops": ["verify"]}, "wraps": {**rsa, "key_ops": ["wrapKey"]}, "thumbprint": {**rsa, "x5t": "AAAA"},
            "ec": ec, "ec-short": {**ec, "x": url64(x[1:])}, "ec-long": {**ec, "y": url64(b"\0" + y)},
            "ed": {"kty": "OKP", "crv": "Ed25519", "x": url64(ed[-32:])},
        }  # fmt: skip
        self.jwks.write_text(json.dumps({"keys": [*({**key, "kid": kid} for kid, key in keys.items()), keys["ed"]]}))

    def sign(self, alg, message):
        if alg == "none":
            return b""
        if alg == "EdDSA":
            (self.work / "message").write_bytes(message)
            return openssl("pkeyutl", "-sign", "-rawin", "-inkey", self.work / "ed", "-in", self.work / "message")
        pss = ["-sigopt", "rsa_padding_mode:pss", "-sigopt", "rsa_pss_saltlen:digest"] if alg[0] == "P" else []
        signature = openssl(
            "dgst", f"-sha{alg[2:]}", "-sign", self.work / ("ec" if alg[0] == "E" else "rsa"), *pss, data=message
        )
        if alg[0] != "E":
            return signature
        r_end = 4 + signature[3]
        return b"".join(part.rjust(32, b"\0")[-32:] for part in (signature[4:r_end], signature[r_end + 2 :]))

    def token(self, header=None, raw="", **claims):
        """Returns a valid token with these changes. None removes a field; `raw` is inserted into the claims' JSON."""
        header = {"alg": "RS256", "kid": "rsa", **(header or {})}
        claims = {"sub": "alice", "iat": self.now - 7200, "exp": self.now + 7200, **claims}
        texts = [
            json.dumps({name: value for name, value in part.items() if value is not None}) for part in (header, claims)
        ]
        message = f"{url64(texts[0].encode())}.{url64((texts[1][:-1] + raw + '}').encode())}"
        return f"{message}.{url64(self.sign(header['alg'], message.encode()))}"


def token_cases(now):
    """Returns the cases as (listener, changes to a valid token, expected principal)."""
    strict, none = {"aud": "kafka", "iss": "https://idp"}, {"header": {"alg": "none"}}
    scoped = {**none, "email": "a@b", "scp": ["read", "write"]}
    accepted = [
        {}, {"iss": "anyone"}, {"sub": " alice "}, {"exp": now + 7200.5}, {"nbf": now - 60}, {"iat": now + 3600},
        {"scope": "a b"}, {"scope": ["a", "b"]}, {"scope": 7}, {"raw": ',"aud":null'},
        *({"aud": aud} for aud in ("payroll-app", ["payroll-app"], [], "", 7)),
        *({"header": {"kid": kid}} for kid in (None, "bare", "unknown-alg", "leading-zero", "padded", "standard-base64", "verifies")),
        *({"header": {"alg": alg}} for alg in ("RS384", "RS512", "PS256")),
        *({"header": {"alg": "ES256", "kid": kid}} for kid in ("ec", "ec-short", "ec-long")),
        {"header": {"alg": "EdDSA", "kid": "ed"}}, {"header": {"typ": "at+jwt", "custom": {"a": 1}}},
    ]  # fmt: skip
    rejected = [
        *({"sub": sub} for sub in (None, "", " ", "\t\n", 7, ["alice"])),
        *({"exp": exp} for exp in (None, now - 600, str(now + 7200), -1)),
        *({"iat": iat} for iat in (None, "1", -1, now + 9000)),
        {"nbf": now + 3600}, {"nbf": "1"}, {"iss": 7}, {"jti": 7}, {"scope": ""}, {"scope": ["a", "a"]}, {"scope": ["a", " "]},
        {"raw": ',"sub":"admin"'}, none, {"header": {"crit": ["custom"], "custom": 1}}, {"header": {"cty": "JWT"}},
        *({"header": {"kid": kid}} for kid in ("unpublished", "encrypts", "other-use", "wraps", "ec", 7)),
        {"header": {"kid": "thumbprint", "x5t": "BBBB"}}, {"header": {"alg": "EdDSA", "kid": "unpublished"}},
    ]  # fmt: skip
    return [
        *(("defaults", changes, "alice") for changes in accepted),
        *(("defaults", changes, None) for changes in rejected),
        *(("strict", {**strict, **changes}, "alice") for changes in ({}, {"aud": ["x", "other"]})),
        *(("strict", {**strict, "aud": aud}, None) for aud in (None, "x", [], 7, ["kafka", 7], "KAFKA")),
        *(("strict", {**strict, "iss": iss}, None) for iss in (None, "https://idp/", ["https://idp"], 7)),
        *(("renamed", {"email": "a@b", **changes}, "a@b") for changes in ({}, {"sub": None}, {"exp": now - 600, "scope": ""}, {"nbf": now + 600})),
        *(("renamed", {"email": "a@b", **changes}, None) for changes in ({"email": None}, {"sub": 7}, {"scp": ""}, {"nbf": now + 900, "exp": now + 600})),
        *(("unsecured", {**none, **changes}, "alice") for changes in ({}, {"iat": None}, {"aud": "payroll-app"})),
        *(("unsecured", {**none, **changes}, None) for changes in ({"sub": " "}, {"exp": None}, {"exp": now - 1}, {"iat": now + 3600}, {"iat": "1"}, {"scope": 7})),
        ("unsecured", {}, None),
        *(("scoped", {**scoped, **changes}, "a@b") for changes in ({}, {"iat": now + 600})),
        *(("scoped", {**scoped, **changes}, None) for changes in ({"scp": None}, {"scp": ["read"]}, {"scp": "read write"}, {"email": None}, {"iat": now + 600, "exp": now + 300})),
    ]  # fmt: skip


def outcome(address, authenticate):
    """Returns the authenticated principal, None for error 58, or a description of any other outcome."""
    with Connection(address) as connection:
        try:
            code = authenticate(connection)
            return {0: connection.principal, AUTHENTICATION_FAILED: lambda: None}.get(code, lambda: f"error {code}")()
        except ConnectionError:
            # A token within the allowed clock skew opens a session that has already expired.
            return "expired"


@pytest.fixture(scope="module")
def provider(work_dir):
    with work_dir("provider") as work:
        yield Provider(work)


@pytest.fixture(scope="module")
def broker(unstarted_broker, provider):
    """A broker with one listener for each entry of LISTENERS."""
    broker = unstarted_broker
    for listener, own in LISTENERS.items():
        broker.add_listener(listener.upper())
        broker.configure({f"listener.name.{listener}.{key}": value for key, value in own.items()})
    protocols = "".join(f",{name}:SASL_PLAINTEXT" for name in broker.listeners)
    settings = {
        "listener.security.protocol.map": f"PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT{protocols}",
        "sasl.enabled.mechanisms": "OAUTHBEARER",
        "sasl.oauthbearer.jwks.endpoint.url": f"file://{provider.jwks}",
        "sasl.oauthbearer.allow.unverified.audience": "true",
        "sasl.oauthbearer.allow.unverified.issuer": "true",
        "connection.failed.authentication.delay.ms": 0,
        "delegation.token.secret.key": os.urandom(16).hex(),
    }
    if broker.is_tailwater:
        broker.node.shards = 2
        broker.memory = "512MiB"
        settings |= {
            "roles": "limited=Group:contractors",
            "authorizer.class.name": AUTHORIZER_CLASS,
            "super.users": "User:ANONYMOUS;User:alice",
        }
    else:
        broker.environment["JAVA_TOOL_OPTIONS"] = (
            f"-Dorg.apache.kafka.sasl.oauthbearer.allowed.urls=file://{provider.jwks}"
        )
    broker.configure(settings).start()

    token = provider.token(email="a")
    wait_until(
        "the JWKS is loaded",
        lambda: outcome(broker.listeners["RENAMED"], lambda connection: connection.oauth(token)) == "a",
    )
    return broker


@pytest.fixture
def address(broker):
    """The listener that expects no audience and no issuer."""
    return broker.listeners["DEFAULTS"]


@pytest.fixture
def check(report):
    return lambda case, found, expected: report(case, found == expected, f"{found!r}, expected {expected!r}")


def test_tokens(check, broker, address, provider):
    for listener, changes, expected in token_cases(provider.now):
        token = provider.token(**changes)
        if expected and changes.get("exp", provider.now) < provider.now:
            expected = "expired"
        check(
            f"{listener} {changes}",
            outcome(broker.listeners[listener.upper()], lambda c, token=token: c.oauth(token)),
            expected,
        )
    alice = provider.token()
    check("a forged signature", outcome(address, lambda c: c.oauth(alice[:-20] + "A" * 20)), None)
    check("OAuth with its own authzid", outcome(address, lambda c: c.oauth(alice, "alice")), "alice")
    check("OAuth with another authzid", outcome(address, lambda c: c.oauth(alice, "admin")), None)
    check(
        "re-authentication as another user",
        outcome(address, lambda c: c.oauth(alice) or c.oauth(provider.token(sub="bob"))),
        None,
    )
    with Connection(address) as connection:
        connection.oauth(alice)
        check("the session ends with the token", 0 < connection.session_lifetime_ms <= 7_200_000, True)


def test_scram(check, broker, address):
    broker.cli.run("users", "add", "bob", stdin=b"secret\n")

    def scram(*words, **options):
        return outcome(address, lambda connection: connection.scram(*words, **options))

    wait_until("bob can authenticate", lambda: scram("bob", "secret") == "bob")
    check("a password with tokenauth=true", scram("bob", "secret", ",tokenauth=true"), None)
    check("a password with tokenauth=TRUE", scram("bob", "secret", ",tokenauth=TRUE"), None)
    check("a password with tokenauth=false", scram("bob", "secret", ",tokenauth=false"), "bob")
    check("SCRAM with another authzid", scram("bob", "secret", authzid="admin"), None)
    check("an unknown user", scram("nobody", ""), None)
    with Connection(address) as connection:
        connection.scram("bob", "secret")
        _, _, token, password = connection.create_token()
    wait_until("the token authenticates its owner", lambda: scram(token, password, ",tokenauth=true") == "bob")
    check("a delegation token without tokenauth", scram(token, password), None)
    with Connection(address) as connection:
        connection.scram(token, password, ",tokenauth=true")
        check("a delegation token cannot create another", connection.create_token()[0], TOKEN_REQUEST_NOT_ALLOWED)


@pytest.mark.brokers("standalone")
def test_stricter_than_kafka(check, broker, address, provider):
    for name in ("*", "ANONYMOUS"):
        check(
            f"the reserved name {name}", outcome(address, lambda c, name=name: c.oauth(provider.token(sub=name))), None
        )
    with Connection(address) as connection:
        connection.oauth(provider.token())
        for owner in (("Role", "admins"), ("User", "*")):
            check(f"a delegation token for {owner}", connection.create_token_for(*owner), INVALID_PRINCIPAL_TYPE)
    for groups, expected in ((["contractors"], TOKEN_REQUEST_NOT_ALLOWED), ("former contractors", 0)):
        with Connection(address) as connection:
            connection.oauth(provider.token(groups=groups))
            check(f"a delegation token for a member of {groups!r}", connection.create_token()[0], expected)
    broker.cli.run("users", "add", "carol", stdin=b"secret\n")
    removed = outcome(
        address,
        lambda c: c.scram("carol", "secret", before_proof=lambda: broker.cli.run("users", "remove", "carol", "-y")),
    )
    check("a user who is removed during the exchange", removed, None)


@pytest.mark.brokers("standalone")
def test_unknown_groups_are_rejected_while_roles_depend_on_groups(broker, address, provider):
    def sign_in(**claims):
        with Connection(address) as connection:
            connection.handshake("OAUTHBEARER")
            message = f"n,,\x01auth=Bearer {provider.token(**claims)}\x01\x01".encode()
            response = connection.call(SASL_AUTHENTICATE, 1, len(message).to_bytes(4) + message)
            return response.number(2), response.string()

    def set_roles(roles):
        configs = [{"name": "roles", "config_operation": 0, "value": roles}]
        request = {"resources": [{"resource_type": 4, "resource_name": "", "configs": configs}]}
        assert broker.node.call(INCREMENTAL_ALTER_CONFIGS, 1, request)["responses"][0]["error_code"] == 0

    overage = {"_claim_names": {"groups": "src1"}, "_claim_sources": {"src1": {"endpoint": "https://idp.example"}}}
    for claims, reason in [
        (overage, "omits its groups claim"),
        ({"hasgroups": True}, "omits its groups claim"),
        ({"groups": {"contractors": True}}, "not an array of strings"),
        ({"groups": ["staff", 7]}, "not an array of strings"),
        ({"groups": "staff,contractors"}, "not an array of strings"),
    ]:
        code, message = sign_in(**claims)
        assert code == AUTHENTICATION_FAILED and reason in message, claims
    assert sign_in()[0] == 0

    # Only a user who has a role through a group cannot create a delegation token.
    set_roles("limited=group: contractors;limited=User:nobody")
    with Connection(broker.listeners["NESTED"]) as connection:
        assert connection.oauth(provider.token(realm_access={"roles": ["contractors"]})) == 0
        assert connection.create_token()[0] == TOKEN_REQUEST_NOT_ALLOWED

    # The groups do not matter until a role has one.
    set_roles("limited=User:nobody")
    with Connection(address) as connection:
        assert connection.oauth(provider.token(**overage)) == 0
        set_roles("limited=Group:contractors")
        assert connection.input.read(1) == b""


def test_service_gives_the_reason_for_unknown_groups_and_logs_denials(deploy, provider):
    with deploy("oauth-service", Standalone) as broker:
        registry = free_address()
        settings = {
            "sasl.enabled.mechanisms": "SCRAM-SHA-256,SCRAM-SHA-512,OAUTHBEARER",
            "sasl.oauthbearer.jwks.endpoint.url": f"file://{provider.jwks}",
            "sasl.oauthbearer.allow.unverified.audience": "true",
            "sasl.oauthbearer.allow.unverified.issuer": "true",
            "roles": "limited=Group:contractors",
        }
        broker.configure(settings).enable_secure_mode().start("--services", "registry", "--registry", registry)

        def get(**claims):
            headers = {"Authorization": f"Bearer {provider.token(**claims)}"}
            request = urllib.request.Request(f"https://{registry}/subjects/payroll-value/versions", headers=headers)
            with pytest.raises(urllib.error.HTTPError) as rejected:
                urllib.request.urlopen(request, context=ssl.create_default_context(cafile=broker.ca), timeout=60)
            with rejected.value as response:
                return response.status, response.read().decode()

        wait_for_port(broker.node.process, registry)
        wait_until("the registry denies alice", lambda: get()[0] == 403)
        broker.node.wait_for_log('authorization denied.*user="alice".*payroll.*service="registry"')

        # The second response comes from the service's cache of rejections.
        for _ in range(2):
            status, body = get(hasgroups=True)
            assert status == 401 and "omits its groups claim" in body
