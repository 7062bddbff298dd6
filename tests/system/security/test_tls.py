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
import tempfile
from pathlib import Path

import brokers
from cli import BINARY

from .sasl import Connection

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
    """Returns the settings for a keystore or truststore in the working directory."""
    kind_of_file = {"p12": "PKCS12", "jks": "JKS", "jceks": "JCEKS"}.get(file.split(".")[-1], "PEM")
    settings = {f"ssl.{kind}.location": f"$WORK/{file}", f"ssl.{kind}.type": kind_of_file}
    return settings | ({f"ssl.{kind}.password": password} if password and kind_of_file != "PEM" else {})


def keystore(file, key_password=None):
    return store("keystore", file) | ({"ssl.key.password": key_password} if key_password else {})


def mutual(file, password=STORE_PASSWORD, rules="DEFAULT"):
    required = {"ssl.client.auth": "required", "ssl.principal.mapping.rules": rules}
    return keystore("broker.pem") | store("truststore", file, password) | required


def inline(work, *files):
    """Returns PEM files as one property value with continuation lines."""
    return " \\\n  ".join(line for file in files for line in (work / file).read_text().splitlines())


def inline_stores(work, key, chain, trust):
    values = {"ssl.keystore.key": key, "ssl.keystore.certificate.chain": chain, "ssl.truststore.certificates": trust}
    return {"ssl.keystore.type": "PEM", "ssl.truststore.type": "PEM"} | {name: inline(work, file) for name, file in values.items()}


def listeners(work):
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
        "inline": (inline_stores(work, "broker.key", "broker.crt", "y.crt") | {"ssl.client.auth": "required"}, {"of-y": "CN=of-y", "of-x": REJECTED}),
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
OURS_ONLY = {name: (keystore(f"{name}.pem", KEY_PASSWORD), {None: ANONYMOUS}) for name in ("aes", "pbes2-3des", "pkcs1", "sec1")}
VERSIONS = {"TLSv1.2": ssl.TLSVersion.TLSv1_2, "TLSv1.3": ssl.TLSVersion.TLSv1_3}
DISABLED_VERSIONS = {"tls12": "TLSv1.3", "tls13": "TLSv1.2"}


def lines(work, settings, prefix=""):
    return [f"{prefix}{key}={value.replace('$WORK', str(work))}" for key, value in settings.items()]


def start(work, is_kafka, cases):
    """Starts a broker with these listeners. Returns the process and the listeners' addresses."""
    addresses = {name: f"127.0.0.1:{brokers.free_port()}" for name in cases}
    more = "".join(f",{name.upper()}://{address}" for name, address in addresses.items())
    config = [line for name, (settings, _) in cases.items() for line in lines(work, settings, f"listener.name.{name}.")]
    protocols = "".join(f",{name.upper()}:SSL" for name in cases)
    config.append(f"listener.security.protocol.map=PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT{protocols}")
    config.append(f"delegation.token.secret.key={os.urandom(16).hex()}")
    if is_kafka:
        return brokers.start_kafka(work, [*config, "num.network.threads=1"], more)[0], addresses
    (work / "ours.properties").write_text("\n".join(config))
    flags = ["--config", f"{work}/ours.properties", "--set", f"listeners={more[1:]}"]
    with open(work / "ours.log", "w") as log:
        return brokers.start_ours(work, flags, log=log)[0], addresses


def principal(work, address, client, version):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.minimum_version = context.maximum_version = VERSIONS[version]
    context.load_verify_locations(work / "brokers.crt")
    if client:
        context.load_cert_chain(work / f"{client}.pem")
    # CreateDelegationToken v1 without client ID and renewers.
    request = struct.pack(">hhihiq", 38, 1, 0, -1, 0, -1)
    host, port = address.split(":")
    try:
        with context.wrap_socket(socket.create_connection((host, int(port)), 60)) as peer:
            peer.sendall(struct.pack(">i", len(request)) + request)
            reader = peer.makefile("rb")
            response = reader.read(int.from_bytes(reader.read(4), "big"))
    except (ssl.SSLError, ConnectionError):
        return REJECTED
    if not response:
        return REJECTED
    error, type_length = struct.unpack_from(">hh", response, 4)
    if error:
        return ANONYMOUS if error == TOKEN_REQUEST_NOT_ALLOWED else f"(error {error})"
    name = response[8 + type_length :]
    return name[2 : 2 + int.from_bytes(name[:2], "big")].decode()


def check_listeners(report, work, broker, cases, addresses):
    for name, (_, clients) in cases.items():
        for client, expected in clients.items():
            found = {version: principal(work, addresses[name], client, version) for version in VERSIONS}
            wanted = {version: REJECTED if DISABLED_VERSIONS.get(name) == version else expected for version in VERSIONS}
            report(f"{broker}: listener {name}, certificate {client}: {expected}", found == wanted, str(found))


def command_line(work, address, settings):
    """Runs a command with these client settings. Returns its error output, or None if it succeeds."""
    file = work / "client.properties"
    file.write_text("\n".join(["security.protocol=SSL", *lines(work, settings)]))
    env = {**os.environ, "HOME": str(work), "XDG_CONFIG_HOME": str(work)}
    done = subprocess.run([BINARY, "topics", "list", "-b", address, "-F", file], env=env, capture_output=True, text=True, check=False, timeout=120)
    return done.stderr if done.returncode else None


def pem_client(key):
    return store("truststore", "x.crt") | {"ssl.certificate.location": "$WORK/of-y.crt", "ssl.key.location": f"$WORK/{key}", "ssl.key.password": KEY_PASSWORD}


def check_command_line(report, work, broker, addresses):
    trusts_x, any_host = store("truststore", "x.crt"), {"ssl.endpoint.identification.algorithm": ""}
    for name, listener, settings, error in [
        ("JKS truststore", "jks", store("truststore", "x.jks"), None),
        ("JKS truststore without its password", "jks", store("truststore", "x.jks", None), None),
        ("truststore with a key trusts that key's certificate", "jks", store("truststore", "both.p12"), None),
        ("truststore with a key does not trust that key's CA", "chain", store("truststore", "both.p12"), "UnknownIssuer"),
        ("legacy PKCS#12 keystore", "pem", trusts_x | keystore("client.p12", STORE_PASSWORD), None),
        ("JKS keystore with a key password", "leaf", trusts_x | keystore("both.jks", KEY_PASSWORD), None),
        ("encrypted PKCS#8", "pem", pem_client("client-aes.key"), None),
        ("inline PEM", "pem", inline_stores(work, "client-aes.key", "of-y.crt", "x.crt") | {"ssl.key.password": KEY_PASSWORD}, None),
        ("v1 client certificate", "pem", trusts_x | keystore("v1.pem"), None),
        ("v1 broker without verification", "v1", {"enable.ssl.certificate.verification": "false"}, None),
        ("v1 broker without host name check", "v1", trusts_x | any_host, None),
        ("the host name is checked by default", "v1", trusts_x, "not valid for name"),
        ("the chain is checked without host name check", "v1", store("truststore", "y.crt") | any_host, "UnknownIssuer"),
        ("PKCS#12 with an empty password", "pem", trusts_x | store("keystore", "open.p12", None), None),
        ("ssl.enabled.protocols", "tls12", trusts_x | {"ssl.enabled.protocols": "TLSv1.3"}, "TLS"),
    ]:
        output = command_line(work, addresses[listener], settings)
        report(f"{broker}: command line: {name}", output is None if error is None else error in (output or ""), str(output))


def shell(work, script, typed=()):
    """Runs a script without a terminal, so that password prompts read the lines in `typed`."""
    env = {**os.environ, "STORE": STORE_PASSWORD, "KEY": KEY_PASSWORD}
    typed = "".join(f"{line}\n" for line in typed)
    done = subprocess.run(["bash", "-ec", script], cwd=work, env=env, input=typed, text=True, capture_output=True, check=False, start_new_session=True)
    assert done.returncode == 0, done.stderr[-2000:]


def check_conversions(report, work, address):
    """Each unsupported input gets its reason and a command, and the command's output is accepted."""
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
        output = command_line(work, address, settings) or ""
        command = re.search(r"`((?:openssl|keytool) [^`]*)`", output)
        if reason in output and command:
            shell(work, f"cp x.crt ca.pem; {command[1]}; {then}", typed)
            output = command_line(work, address, converted)
        report(f"conversion: {reason}", output is None, str(output))


def check_startup_errors(report, work):
    key = (work / "broker.key").read_text()
    (work / "truncated.pem").write_text((work / "broker.crt").read_text() + key.replace("\n", " ").split("-----END")[0])
    secrets = [key.splitlines()[3], json.dumps(list(key.splitlines()[3].encode()))[1:-1], "hunter2"]
    for reason, settings in [
        ("malformed PEM", keystore("truncated.pem")),
        ("in place of a file name", {"ssl.keystore.location": inline(work, "broker.key")}),
        ("set ssl.key.password", keystore("aes.pem")),
        ("set ssl.key.password", keystore("both.jks")),
        ("ssl.key.password is wrong", keystore("3des.pem", "wrong-hunter2")),
        ("integrity check", store("keystore", "both.jks", "wrong-hunter2")),
        ("integrity check", mutual("both.p12", "wrong-hunter2")),
        ("are encrypted", mutual("both.p12", None)),
        ("remove one of them", mutual("y.crt") | {"ssl.truststore.certificates": inline(work, "x.crt")}),
        ("ssl.client.auth", mutual("y.crt") | {"ssl.client.auth": "require"}),
        ("ssl.trustmanager.algorithm", mutual("y.crt") | {"ssl.trustmanager.algorithm": "Spiffe"}),
        ("lookaround", mutual("y.crt", rules="RULE:^CN=(?!admin)(.*)$/$1/")),
    ]:
        process, addresses = start(work, False, {"bad": (settings, {})})
        try:
            brokers.wait_port(process, addresses["bad"])
        except SystemExit:
            pass
        process.kill()
        status, log = process.wait(), (work / "ours.log").read_text()
        report(f"startup error without secrets: {reason}", status > 0 and reason in log and not any(secret in log for secret in secrets), log[-500:])


def start_with_jwks(work, endpoint, truststore, log=subprocess.DEVNULL):
    """Starts a broker that fetches its JWKS by HTTPS from a listening socket. Returns the process."""
    endpoint.settimeout(60)
    options = f'ssl.truststore.location="{work / truststore}" ssl.truststore.password="{STORE_PASSWORD}"'
    settings = [
        f"listeners=SASL_PLAINTEXT://127.0.0.1:{brokers.free_port()}", "sasl.enabled.mechanisms=OAUTHBEARER",
        f"sasl.oauthbearer.jwks.endpoint.url=https://127.0.0.1:{endpoint.getsockname()[1]}/",
    ]  # fmt: skip
    module = "org.apache.kafka.common.security.oauthbearer.OAuthBearerLoginModule"
    (work / "jwks.properties").write_text(f"listener.name.sasl_plaintext.oauthbearer.sasl.jaas.config={module} required {options};")
    flags = ["--config", f"{work}/jwks.properties", *(word for one in settings for word in ("--set", one))]
    return brokers.start_ours(work, flags, log=log)[0]


def check_jwks_redirect(report, work):
    """Whoever could answer a redirect to plain HTTP could supply the signing keys."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(work / "of-x.pem")
    with socket.create_server(("127.0.0.1", 0)) as endpoint, socket.create_server(("127.0.0.1", 0)) as plain:
        process = start_with_jwks(work, endpoint, "x.jks", subprocess.PIPE)
        try:
            with context.wrap_socket(endpoint.accept()[0], server_side=True) as peer:
                peer.recv(4096)
                location = f"http://127.0.0.1:{plain.getsockname()[1]}/"
                peer.sendall(f"HTTP/1.1 302 Found\r\nLocation: {location}\r\nContent-Length: 0\r\n\r\n".encode())
                error = next((line for line in process.stderr if b"JWKS" in line), b"")
            is_followed = select.select([plain], [], [], 0)[0]
        finally:
            process.kill()
            process.communicate()
    report("JWKS endpoint: a redirect from HTTPS to HTTP is not followed", bool(error) and not is_followed, str(error))


def check_sasl_ignores_mapping(report, work):
    """As in Kafka, the certificate on a SASL_SSL listener must be trusted, but need not match a mapping rule."""
    address = f"127.0.0.1:{brokers.free_port()}"
    config = lines(work, mutual("y.crt", rules="RULE:OU=(.*)/$1/"), "listener.name.sasl_ssl.")
    (work / "sasl.properties").write_text("\n".join(config))
    process, _ = brokers.start_ours(work, ["--config", f"{work}/sasl.properties", "--set", f"listeners=SASL_SSL://{address}"])
    try:
        brokers.wait_port(process, address)
        for client, expected in [("of-y", 0), ("of-x", REJECTED)]:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.check_hostname = False
            context.load_verify_locations(work / "brokers.crt")
            context.load_cert_chain(work / f"{client}.pem")
            try:
                with Connection(address, context) as connection:
                    found = connection.handshake("PLAIN")
            except (ssl.SSLError, ConnectionError):
                found = REJECTED
            report(f"SASL_SSL with the unmapped certificate {client}: {expected}", found == expected, str(found))
    finally:
        process.kill()
        process.wait()


def check_jwks_truststore(report, work):
    """The JWKS endpoint, whose certificate is from X, is verified against the truststore in the JAAS options."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(work / "of-x.pem")
    for file, is_trusted in [("x.jks", True), ("both.p12", False)]:
        with socket.create_server(("127.0.0.1", 0)) as endpoint:
            process = start_with_jwks(work, endpoint, file)
            try:
                with context.wrap_socket(endpoint.accept()[0], server_side=True) as peer:
                    is_fetched = peer.recv(3) == b"GET"
            except (ssl.SSLError, ConnectionError):
                is_fetched = False
            finally:
                process.kill()
                process.wait()
        report(f"JWKS endpoint with the truststore {file}: {'trusted' if is_trusted else REJECTED}", is_fetched == is_trusted)


def run(report):
    """Calls report(name, passed, details) for each case."""
    with tempfile.TemporaryDirectory() as scratch:
        work = Path(scratch)
        shell(work, MATERIAL)
        common = listeners(work)
        for broker, cases in [("tailwater", common | OURS_ONLY), ("kafka", common)]:
            process, addresses = start(work, broker == "kafka", cases)
            try:
                for address in addresses.values():
                    brokers.wait_port(process, address, 180)
                check_listeners(report, work, broker, cases, addresses)
                check_command_line(report, work, broker, addresses)
                if broker == "tailwater":
                    check_conversions(report, work, addresses["pem"])
            except SystemExit as failure:
                report(f"{broker} starts", False, f"{failure}: {(work / 'ours.log').read_text()[-500:]}")
            finally:
                process.kill()
                process.wait()
        check_jwks_truststore(report, work)
        check_jwks_redirect(report, work)
        check_sasl_ignores_mapping(report, work)
        check_startup_errors(report, work)
