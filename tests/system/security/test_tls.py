"""Keystores, truststores, certificates and mapping rules, as openssl and keytool write them, on both brokers.

Each broker starts once, with one listener per configuration. A client learns its principal from the owner of a
delegation token that it creates.
"""

import json
import os
import re
import select
import socket
import ssl
import struct
import subprocess

import pytest

from system.harness.cli import BINARY
from system.harness.foreground import refused, serve
from system.harness.ports import free_address, wait_for_port
from system.harness.sasl import Connection
from system.harness.waiting import wait_until

STORE_PASSWORD, KEY_PASSWORD = "store-hunter2", "key-hunter2"
REJECTED, ANONYMOUS = "(rejected)", "(anonymous)"
TOKEN_REQUEST_NOT_ALLOWED = 64
# Without extensions, OpenSSL before 3.2 writes an X.509 v1 certificate.
MATERIAL = r"""
keytool() { command keytool -J-XX:TieredStopAtLevel=1 -J-XX:+UseSerialGC -noprompt "$@"; }
EC="-newkey ec -pkeyopt ec_paramgen_curve:P-256"
self_signed() { openssl req -x509 $EC -nodes -subj "/CN=$1" -keyout $1.key -out $1.crt; cat $1.key $1.crt >$1.pem; }
sign() { openssl x509 -req -in $1.csr -CA $2.crt -CAkey $2.key -set_serial $RANDOM -days 2 -out $1.crt ${3:+-extfile $3}; }
issue() {
  openssl req -new ${NEW:-$EC} -nodes -utf8 -multivalue-rdn -subj "${4:-/CN=$1}" -keyout $1.key -out $1.csr
  sign $1 $2 $3; cat $1.key $1.crt $2.crt >$1.pem
}
p12() { out=$1; shift; openssl pkcs12 -export -passout pass:$STORE -out $out "$@"; }
pkcs8() { out=$1; shift; openssl pkcs8 -topk8 -in broker.key -passout pass:$KEY "$@" | cat - broker.crt >$out; }
echo subjectAltName=IP:127.0.0.1 >leaf.ext; echo basicConstraints=critical,CA:TRUE >ca.ext
echo keyUsage=keyEncipherment >encrypt.ext; echo extendedKeyUsage=serverAuth >server.ext
self_signed x; self_signed y; self_signed pinned
mkdir impostor; (cd impostor; self_signed y)
NEW="-newkey rsa:2048" issue broker x leaf.ext
issue of-x x leaf.ext; issue of-y y leaf.ext; issue of-broker broker leaf.ext
issue sub-x x ca.ext; issue deep sub-x leaf.ext; issue sub-y y ca.ext
issue v1-broker x ""; issue v1 y ""; issue v1-deep sub-y ""; issue of-v1 v1 ""; issue v1-forged impostor/y ""
issue encrypts y encrypt.ext; issue serves y server.ext
issue named y leaf.ext "/O=Acme, Inc./OU=dev+UID=7/CN=Jürgen/emailAddress=j@example.com"
issue nameless y leaf.ext /O=nameless
NEW="-newkey ec -pkeyopt ec_paramgen_curve:P-521" issue p521 y leaf.ext
NEW="-newkey rsa:1024" issue rsa1024 y leaf.ext

p12 broker.p12 -in broker.pem -name broker
p12 legacy.p12 -in broker.pem -legacy
p12 deep.p12 -inkey deep.key -in deep.crt -certfile <(cat x.crt sub-x.crt)
p12 client.p12 -in of-y.pem -legacy
p12 rc4.p12 -in of-y.pem -legacy -certpbe PBE-SHA1-RC4-128
openssl pkcs12 -export -passout pass: -in of-y.pem -out open.p12
p12 unmarked.p12 -nokeys -in x.crt
printf '%s\n' $STORE $STORE $KEY $KEY | openssl pkcs12 -export -twopass -certpbe NONE -in broker.pem -out twopass.p12
pkcs8 3des.pem -v1 PBE-SHA1-3DES; pkcs8 aes.pem -v2 aes-256-cbc; pkcs8 pbes2-3des.pem -v2 des3
openssl pkcs8 -topk8 -in of-y.key -passout pass:$KEY -out client-aes.key
openssl pkcs8 -topk8 -in of-y.key -passout pass:$KEY -v1 PBE-MD5-DES -provider default -provider legacy -out md5.key
openssl ec -in of-y.key -aes128 -passout pass:$KEY -out traditional.key
openssl rsa -in broker.key -traditional | cat - x.crt broker.crt >pkcs1.pem
openssl ec -in deep.key | cat - deep.crt sub-x.crt >sec1.pem

cp broker.p12 both.p12; keytool -importcert -alias y -file y.crt -keystore both.p12 -storepass $STORE
convert() { keytool -importkeystore -srckeystore $1 -srcstorepass $STORE -destkeystore $2 -deststoretype $3 -deststorepass $STORE -destkeypass $4; }
convert broker.p12 both.jks JKS $KEY; keytool -importcert -alias y -file y.crt -keystore both.jks -storepass $STORE
convert client.p12 client.jceks JCEKS $STORE
keytool -importcert -alias x -file x.crt -keystore x.jks -storetype JKS -storepass $STORE
keytool -genkeypair -keyalg DSA -alias dsa -dname CN=dsa -keystore ec.jks -storetype JKS -storepass $STORE -keypass $STORE
keytool -genkeypair -keyalg EC -alias own -dname CN=own -ext san=ip:127.0.0.1 -keystore ec.jks -storetype JKS -storepass $STORE -keypass $STORE
keytool -exportcert -rfc -alias own -keystore ec.jks -storepass $STORE | cat - x.crt >brokers.crt
"""


def store(kind, file, password=STORE_PASSWORD):
    """Returns the settings for a keystore or truststore in the directory of MATERIAL."""
    kind_of_file = {"p12": "PKCS12", "jks": "JKS", "jceks": "JCEKS"}.get(file.split(".")[-1], "PEM")
    settings = {f"ssl.{kind}.location": f"$MATERIAL/{file}", f"ssl.{kind}.type": kind_of_file}
    return settings | ({f"ssl.{kind}.password": password} if password and kind_of_file != "PEM" else {})


def keystore(file, key_password=None):
    return store("keystore", file) | ({"ssl.key.password": key_password} if key_password else {})


def mutual(file, password=STORE_PASSWORD, rules="DEFAULT"):
    required = {"ssl.client.auth": "required", "ssl.principal.mapping.rules": rules}
    return keystore("broker.pem") | store("truststore", file, password) | required


def inline(material, *files):
    """Returns PEM files as one property value with continuation lines."""
    return " \\\n  ".join(line for file in files for line in (material / file).read_text().splitlines())


def inline_stores(material, key, chain, trust):
    values = {"ssl.keystore.key": key, "ssl.keystore.certificate.chain": chain, "ssl.truststore.certificates": trust}
    return {"ssl.keystore.type": "PEM", "ssl.truststore.type": "PEM"} | {
        name: inline(material, file) for name, file in values.items()
    }


def listeners(material):
    """Returns each listener's settings and the expected principal per client certificate (None: no certificate)."""
    serves = {None: ANONYMOUS}
    only_y = {"of-y": "CN=of-y", "of-x": REJECTED, "broker": "CN=broker", "of-broker": REJECTED, None: REJECTED}
    named = "1.2.840.113549.1.9.1=#160d6a406578616d706c652e636f6d,CN=Jürgen,OU=dev+UID=7,O=Acme\\, Inc."
    return {
        "bothp12": (mutual("both.p12"), only_y),
        "bothjks": (mutual("both.jks"), only_y),
        "nopassword": (mutual("both.jks", None), only_y),
        "pinned": (mutual("pinned.crt"), {"pinned": "CN=pinned", "of-y": REJECTED}),
        "leaf": (mutual("broker.crt"), {"broker": "CN=broker", "of-broker": REJECTED, "of-x": REJECTED}),
        "pem": (mutual("y.crt"), {
            "v1": "CN=v1", "v1-deep": "CN=v1-deep", "of-v1": REJECTED, "v1-forged": REJECTED, "v1-broker": REJECTED,
            "encrypts": REJECTED, "serves": REJECTED, "named": named,
        }),
        "requested": (mutual("y.crt") | {"ssl.client.auth": "requested"}, {None: ANONYMOUS, "of-y": "CN=of-y", "of-x": REJECTED}),
        "group": (mutual("y.crt", rules="RULE:.*CN=(?<cn>[^,]+).*/${cn}/U"), {"of-y": "OF-Y", "named": "JÜRGEN", "nameless": REJECTED}),
        "ascii": (mutual("y.crt", rules=r"RULE:.*CN=([\\w-]+)(,.*)?/$1/,RULE:(O=.*)/$10/"), {"of-y": "of-y", "named": REJECTED, "nameless": "O=nameless0"}),
        "norules": (mutual("y.crt", rules=""), {"of-y": REJECTED}),
        "inline": (inline_stores(material, "broker.key", "broker.crt", "y.crt") | {"ssl.client.auth": "required"}, {"of-y": "CN=of-y", "of-x": REJECTED}),
        "jks": (keystore("both.jks", KEY_PASSWORD), serves),
        "jksec": (keystore("ec.jks"), serves),
        "legacy": (keystore("legacy.p12"), serves),
        "chain": (keystore("deep.p12"), serves),
        "twopass": (keystore("twopass.p12", KEY_PASSWORD), serves),
        "encrypted": (keystore("3des.pem", KEY_PASSWORD), serves),
        "v1": (keystore("v1-broker.pem"), serves),
        "tls12": (keystore("broker.pem") | {"ssl.enabled.protocols": "TLSv1.2,TLSv1.1,TLSv1"}, serves),
        "tls13": (keystore("broker.pem") | {"ssl.cipher.suites": "TLS_AES_256_GCM_SHA384"}, serves),
    }  # fmt: skip


# Material that Kafka on Java 17 does not read.
OURS_ONLY = {
    name: (keystore(f"{name}.pem", KEY_PASSWORD), {None: ANONYMOUS}) for name in ("aes", "pbes2-3des", "pkcs1", "sec1")
}
VERSIONS = {"TLSv1.2": ssl.TLSVersion.TLSv1_2, "TLSv1.3": ssl.TLSVersion.TLSv1_3}
DISABLED_VERSIONS = {"tls12": "TLSv1.3", "tls13": "TLSv1.2"}


def lines(material, settings, prefix=""):
    return [f"{prefix}{key}={value.replace('$MATERIAL', str(material))}" for key, value in settings.items()]


def listener_lines(material, cases):
    """Returns the settings of a broker with these TLS listeners."""
    config = [
        line for name, (settings, _) in cases.items() for line in lines(material, settings, f"listener.name.{name}.")
    ]
    protocols = "".join(f",{name.upper()}:SSL" for name in cases)
    config.append(f"listener.security.protocol.map=PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT{protocols}")
    config.append(f"delegation.token.secret.key={os.urandom(16).hex()}")
    return config


@pytest.fixture(scope="module")
def material(work_dir):
    """The directory with the files that MATERIAL writes."""
    with work_dir("material") as material:
        shell(material, MATERIAL)
        yield material


@pytest.fixture(scope="module")
def cases(unstarted_broker, material):
    return listeners(material) | (OURS_ONLY if unstarted_broker.is_tailwater else {})


@pytest.fixture(scope="module")
def addresses(unstarted_broker, material, cases):
    """The address of each listener of a running broker."""
    broker = unstarted_broker
    addresses = {name: broker.add_listener(name.upper()) for name in cases}
    config = listener_lines(material, cases)
    if broker.is_tailwater:
        broker.node.shards = 2
        broker.memory = "512MiB"
        # Only a file can have continuation lines.
        file = broker.work / "listeners.properties"
        file.write_text("\n".join(config))
        broker.start("--config", file)
    else:
        broker.configure(line.split("=", 1) for line in [*config, "num.network.threads=1"]).start()
    return addresses


def principal(material, address, client, version):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.minimum_version = context.maximum_version = VERSIONS[version]
    context.load_verify_locations(material / "brokers.crt")
    if client:
        context.load_cert_chain(material / f"{client}.pem")
    # CreateDelegationToken v1 without client ID and renewers.
    request = struct.pack(">hhihiq", 38, 1, 0, -1, 0, -1)
    host, port = address.split(":")
    try:
        with context.wrap_socket(socket.create_connection((host, int(port)), 60)) as peer:
            peer.sendall(struct.pack(">i", len(request)) + request)
            reader = peer.makefile("rb")
            response = reader.read(int.from_bytes(reader.read(4), "big"))
    except ssl.SSLError, ConnectionError:
        return REJECTED
    if not response:
        return REJECTED
    error, type_length = struct.unpack_from(">hh", response, 4)
    if error:
        return ANONYMOUS if error == TOKEN_REQUEST_NOT_ALLOWED else f"(error {error})"
    name = response[8 + type_length :]
    return name[2 : 2 + int.from_bytes(name[:2], "big")].decode()


@pytest.mark.brokers("standalone", "kafka")
def test_listeners(report, material, cases, addresses):
    for name, (_, clients) in cases.items():
        for client, expected in clients.items():
            found = {version: principal(material, addresses[name], client, version) for version in VERSIONS}
            wanted = {version: REJECTED if DISABLED_VERSIONS.get(name) == version else expected for version in VERSIONS}
            report(f"listener {name}, certificate {client}: {expected}", found == wanted, str(found))


def command_line(material, address, settings):
    """Runs a command with these client settings. Returns its error output, or None if it succeeds."""
    file = material / "client.properties"
    file.write_text("\n".join(["security.protocol=SSL", *lines(material, settings)]))
    env = {**os.environ, "HOME": str(material), "XDG_CONFIG_HOME": str(material)}
    done = subprocess.run(
        [BINARY, "topics", "list", "-b", address, "-F", file],
        env=env,
        capture_output=True,
        text=True,
        check=False,
        timeout=120,
    )
    return done.stderr if done.returncode else None


def pem_client(key):
    return store("truststore", "x.crt") | {
        "ssl.certificate.location": "$MATERIAL/of-y.crt",
        "ssl.key.location": f"$MATERIAL/{key}",
        "ssl.key.password": KEY_PASSWORD,
    }


@pytest.mark.brokers("standalone", "kafka")
def test_command_line(report, material, addresses):
    trusts_x, any_host = store("truststore", "x.crt"), {"ssl.endpoint.identification.algorithm": ""}
    for name, listener, settings, error in [
        ("JKS truststore", "jks", store("truststore", "x.jks"), None),
        ("JKS truststore without its password", "jks", store("truststore", "x.jks", None), None),
        ("truststore with a key trusts that key's certificate", "jks", store("truststore", "both.p12"), None),
        (
            "truststore with a key does not trust that key's CA",
            "chain",
            store("truststore", "both.p12"),
            "UnknownIssuer",
        ),
        ("legacy PKCS#12 keystore", "pem", trusts_x | keystore("client.p12", STORE_PASSWORD), None),
        ("JKS keystore with a key password", "leaf", trusts_x | keystore("both.jks", KEY_PASSWORD), None),
        ("encrypted PKCS#8", "pem", pem_client("client-aes.key"), None),
        (
            "inline PEM",
            "pem",
            inline_stores(material, "client-aes.key", "of-y.crt", "x.crt") | {"ssl.key.password": KEY_PASSWORD},
            None,
        ),
        ("v1 client certificate", "pem", trusts_x | keystore("v1.pem"), None),
        ("v1 broker without verification", "v1", {"enable.ssl.certificate.verification": "false"}, None),
        ("v1 broker without host name check", "v1", trusts_x | any_host, None),
        ("the host name is checked by default", "v1", trusts_x, "not valid for name"),
        (
            "the chain is checked without host name check",
            "v1",
            store("truststore", "y.crt") | any_host,
            "UnknownIssuer",
        ),
        ("PKCS#12 with an empty password", "pem", trusts_x | store("keystore", "open.p12", None), None),
        ("ssl.enabled.protocols", "tls12", trusts_x | {"ssl.enabled.protocols": "TLSv1.3"}, "TLS"),
    ]:
        output = command_line(material, addresses[listener], settings)
        report(f"command line: {name}", output is None if error is None else error in (output or ""), str(output))


def shell(material, script, typed=()):
    """Runs a script without a terminal, so that password prompts read the lines in `typed`."""
    env = {**os.environ, "STORE": STORE_PASSWORD, "KEY": KEY_PASSWORD}
    typed = "".join(f"{line}\n" for line in typed)
    done = subprocess.run(
        ["bash", "-ec", script],
        cwd=material,
        env=env,
        input=typed,
        text=True,
        capture_output=True,
        check=False,
        start_new_session=True,
    )
    assert done.returncode == 0, done.stderr[-2000:]


def test_conversions(report, material, addresses):
    """Each unsupported input gets its reason and a command, and the command's output is accepted."""
    address = addresses["pem"]
    trusts_x, as_y = store("truststore", "x.crt"), keystore("of-y.pem")
    renewed = "openssl x509 -req -in new.csr -CA y.crt -CAkey y.key -set_serial 1 | cat - new-key.pem >new.pem"
    for reason, settings, typed, then, converted in [
        ("JCEKS", trusts_x | keystore("client.jceks"), [STORE_PASSWORD] * 3, "", trusts_x | keystore("converted.p12")),
        ("unsupported cipher", trusts_x | keystore("rc4.p12"), [STORE_PASSWORD, KEY_PASSWORD, KEY_PASSWORD], "", trusts_x | keystore("converted.pem", KEY_PASSWORD)),
        ("unsupported encryption", pem_client("md5.key"), [KEY_PASSWORD] * 3, "", pem_client("converted-key.pem")),
        ("unsupported encryption", pem_client("traditional.key"), [KEY_PASSWORD] * 3, "", pem_client("converted-key.pem")),
        ("P-521", trusts_x | keystore("p521.pem"), [], renewed, trusts_x | keystore("new.pem")),
        ("RSA with 1024 bits", trusts_x | keystore("rsa1024.pem"), [], renewed, trusts_x | keystore("new.pem")),
        ("marked as trusted", as_y | store("truststore", "unmarked.p12"), [STORE_PASSWORD] * 2, "", as_y | store("truststore", "truststore.p12")),
    ]:  # fmt: skip
        output = command_line(material, address, settings) or ""
        command = re.search(r"`((?:openssl|keytool) [^`]*)`", output)
        if reason in output and command:
            shell(material, f"cp x.crt ca.pem; {command[1]}; {then}", typed)
            output = command_line(material, address, converted)
        report(f"conversion: {reason}", output is None, str(output))


def test_startup_errors(subtests, material, work):
    key = (material / "broker.key").read_text()
    (material / "truncated.pem").write_text(
        (material / "broker.crt").read_text() + key.replace("\n", " ").split("-----END")[0]
    )
    secrets = [key.splitlines()[3], json.dumps(list(key.splitlines()[3].encode()))[1:-1], "hunter2"]
    for reason, settings in [
        ("malformed PEM", keystore("truncated.pem")),
        ("in place of a file name", {"ssl.keystore.location": inline(material, "broker.key")}),
        ("set ssl.key.password", keystore("aes.pem")),
        ("set ssl.key.password", keystore("both.jks")),
        ("ssl.key.password is wrong", keystore("3des.pem", "wrong-hunter2")),
        ("integrity check", store("keystore", "both.jks", "wrong-hunter2")),
        ("integrity check", mutual("both.p12", "wrong-hunter2")),
        ("are encrypted", mutual("both.p12", None)),
        ("remove one of them", mutual("y.crt") | {"ssl.truststore.certificates": inline(material, "x.crt")}),
        ("ssl.client.auth", mutual("y.crt") | {"ssl.client.auth": "require"}),
        ("ssl.trustmanager.algorithm", mutual("y.crt") | {"ssl.trustmanager.algorithm": "Spiffe"}),
        ("lookaround", mutual("y.crt", rules="RULE:^CN=(?!admin)(.*)$/$1/")),
    ]:
        with subtests.test(f"startup error without secrets: {reason}"):
            config = work / "bad.properties"
            config.write_text("\n".join(listener_lines(material, {"bad": (settings, {})})))
            message = refused(serve(work, "--config", config, "--listen", f"BAD://{free_address()}"), re.escape(reason))
            assert not any(secret in message for secret in secrets)


def serve_with_jwks(work, endpoint, truststore):
    """Returns the arguments for a broker that fetches its JWKS by HTTPS from a listening socket."""
    endpoint.settimeout(60)
    options = f'ssl.truststore.location="{truststore}" ssl.truststore.password="{STORE_PASSWORD}"'
    settings = [
        "sasl.enabled.mechanisms=OAUTHBEARER",
        "sasl.oauthbearer.expected.audience=kafka",
        "sasl.oauthbearer.expected.issuer=https://idp",
        f"sasl.oauthbearer.jwks.endpoint.url=https://127.0.0.1:{endpoint.getsockname()[1]}/",
    ]
    module = "org.apache.kafka.common.security.oauthbearer.OAuthBearerLoginModule"
    (work / "jwks.properties").write_text(
        f"listener.name.sasl_plaintext.oauthbearer.sasl.jaas.config={module} required {options};"
    )
    flags = ["--config", work / "jwks.properties", *(word for one in settings for word in ("--set", one))]
    return serve(work, "--listen", f"SASL_PLAINTEXT://{free_address()}", *flags)


def test_jwks_redirect_to_http_is_not_followed(material, work, started):
    """Whoever could answer a redirect to plain HTTP could supply the signing keys."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(material / "of-x.pem")
    with socket.create_server(("127.0.0.1", 0)) as endpoint, socket.create_server(("127.0.0.1", 0)) as plain:
        with started(*serve_with_jwks(work, endpoint, material / "x.jks")) as broker:
            with context.wrap_socket(endpoint.accept()[0], server_side=True) as peer:
                peer.recv(4096)
                location = f"http://127.0.0.1:{plain.getsockname()[1]}/"
                peer.sendall(f"HTTP/1.1 302 Found\r\nLocation: {location}\r\nContent-Length: 0\r\n\r\n".encode())
                wait_until("the error is logged", lambda: "JWKS" in broker.log.read_text())
            assert not select.select([plain], [], [], 0)[0]


@pytest.mark.parametrize(("client", "expected"), [("of-y", 0), ("of-x", REJECTED)])
def test_sasl_ignores_mapping(material, work, started, client, expected):
    """As in Kafka, the certificate on a SASL_SSL listener must be trusted, but need not match a mapping rule."""
    config = work / "sasl.properties"
    config.write_text("\n".join(lines(material, mutual("y.crt", rules="RULE:OU=(.*)/$1/"), "listener.name.sasl_ssl.")))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.load_verify_locations(material / "brokers.crt")
    context.load_cert_chain(material / f"{client}.pem")

    address = free_address()
    with started(*serve(work, "--config", config, "--listen", f"SASL_SSL://{address}")) as broker:
        wait_for_port(broker.process, address)
        try:
            with Connection(address, context) as connection:
                found = connection.handshake("PLAIN")
        except ssl.SSLError, ConnectionError:
            found = REJECTED
    assert found == expected


@pytest.mark.parametrize(("file", "is_trusted"), [("x.jks", True), ("both.p12", False)])
def test_jwks_truststore(material, work, started, file, is_trusted):
    """The JWKS endpoint, whose certificate is from X, is verified against the truststore in the JAAS options."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(material / "of-x.pem")
    with socket.create_server(("127.0.0.1", 0)) as endpoint, started(*serve_with_jwks(work, endpoint, material / file)):
        try:
            with context.wrap_socket(endpoint.accept()[0], server_side=True) as peer:
                is_fetched = peer.recv(3) == b"GET"
        except ssl.SSLError, ConnectionError:
            is_fetched = False
    assert is_fetched == is_trusted
