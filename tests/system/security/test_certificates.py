"""The CA that `--secure` generates, and the replacement and expiry of certificates in a running broker."""

import re
import shutil
import socket
import ssl
import subprocess

import pytest

from system.harness.cluster import StableCluster, Standalone
from system.harness.installation import JAVA
from system.harness.ports import free_address
from system.harness.services import SupervisedServices
from system.harness.web import authority, request
from system.security.certificates import Authority, is_trusted, issue, openssl

JAVA_CHECK = """
import java.io.FileInputStream;
import java.security.KeyStore;
import java.security.cert.*;
import javax.net.ssl.*;

public class Check {
    public static void main(String[] files) throws Exception {
        var factory = CertificateFactory.getInstance("X.509");
        var store = KeyStore.getInstance("PKCS12");
        store.load(null, null);
        store.setCertificateEntry("ca", factory.generateCertificate(new FileInputStream(files[0])));
        var managers = TrustManagerFactory.getInstance("PKIX");
        managers.init(store);
        for (int i = 1; i < files.length; i++) {
            var chain = factory.generateCertificates(new FileInputStream(files[i])).toArray(new X509Certificate[0]);
            try {
                ((X509TrustManager) managers.getTrustManagers()[0]).checkServerTrusted(chain, "ECDHE_ECDSA");
                System.out.println("accepted");
            } catch (CertificateException error) {
                System.out.println("rejected");
            }
        }
    }
}
"""


@pytest.fixture
def broker(deploy):
    with deploy("certificates", Standalone) as broker:
        yield broker


def administrator(broker):
    return f"admin:{(broker.secure / 'admin.password').read_text().strip()}"


def expiries(url, user, ca):
    """Returns the expiry metric at a base URL, by the file's base name."""
    text = request("GET", f"{url}/metrics", user=user, ca=ca).body.decode()
    found = re.findall(r'(?m)^tailwater_tls_certificate_expiry_timestamp_seconds\{file=".*/(.*)"\} (\d+)', text)
    return {name: int(seconds) for name, seconds in found}


def doctor(broker, *flags):
    out, _ = broker.cli.start("doctor", "--data-dir", broker.node.data, *flags).communicate(timeout=60)
    return " ".join(out.decode().split())


def test_generated_ca_signs_only_for_the_names_of_the_cluster(broker):
    broker.enable_secure_mode().start("--secure-hosts", "kafka.example.com, 10.7.0.0/16, h1")
    key = broker.secure / "ca-key.pem"
    permitted = ["DNS:a.kafka.example.com", "DNS:h4", "IP:10.7.1.1", "DNS:localhost"]
    foreign = ["DNS:www.example.com", "DNS:*.example.org", "DNS:bank", "IP:192.0.2.1", "IP:2001:db8::1"]

    chains = []
    for number, name in enumerate(permitted + foreign):
        chain, _ = issue(broker.work / f"{number}_", name, key, key)
        verify = ["openssl", "verify", "-CAfile", broker.ca, "-untrusted", key, chain]
        verified = subprocess.run(verify, capture_output=True, text=True, check=False)
        assert ("permitted subtree violation" in verified.stderr) == (name in foreign), verified
        assert (verified.returncode == 0) == (name in permitted), verified
        chain.write_text(chain.read_text() + key.read_text().split("-----END PRIVATE KEY-----\n")[1])
        chains.append(chain)

    # Java ignores the constraints of a trusted certificate, so no stored key may belong to that certificate.
    (broker.work / "Check.java").write_text(JAVA_CHECK)
    java = subprocess.run(
        [*JAVA, broker.work / "Check.java", broker.ca, *chains], capture_output=True, text=True, check=True
    )
    assert java.stdout.split() == ["accepted"] * len(permitted) + ["rejected"] * len(foreign)
    with pytest.raises(subprocess.CalledProcessError):
        issue(broker.work / "direct", "DNS:www.example.com", broker.ca, key)
    assert "any site" not in doctor(broker)


def test_node_with_a_new_name_joins_after_new_ca(deploy):
    with deploy("cluster", StableCluster) as cluster:
        first = cluster.start_secure().nodes[1]
        flags = ["--voters", ",".join(node.voter for node in cluster.running()), "--console-hosts", "new.example.org"]
        new = cluster.add(4, *flags)
        new.flags += ["--cluster-advertise", new.cluster_address]
        shutil.copytree(cluster.secure, new.data / "secure")
        new.start()
        new.expect_error("may not issue a certificate for new.example.org: run `tailwater keys new-ca")

        cluster.cli.run("keys", "new-ca", new.data / "secure", "--hosts", "new.example.org")
        for node in cluster.running():
            shutil.copy(new.data / "secure/ca.pem", node.data / "secure")
            node.wait_for_log("certificate reloaded.*ca.pem")
        new.start()
        cluster.wait_until_replicated()

        # The other nodes fetch from the new one, which they can verify only with the reloaded CA.
        cluster.create_topic("orders", 1, 4)
        cluster.move_leader("orders", 0, new)
        cluster.command("produce", "orders", "replicated")
        cluster.wait_until_replicated()
        assert (new.data / "secure/admin.token").read_text() == (first.data / "secure/admin.token").read_text()


def test_all_listeners_and_clients_follow_a_new_ca(broker):
    services = SupervisedServices(broker.enable_secure_mode(), ["console", "registry", "http"]).start()
    user, http = administrator(broker), services.urls["http"]
    later_user = broker.user("bob", "topic:*=describe")

    fresh = Authority(broker.work, "fresh", days=5)
    fresh.install(broker.secure)
    for address in (broker.node.address, broker.node.admin, *map(authority, services.urls.values())):
        broker.wait(f"{address} has the new certificate", lambda address=address: is_trusted(address, fresh.ca))

    # A user's first request needs a new connection from the service to the broker.
    broker.wait(
        "the HTTP API works", lambda: request("GET", f"{http}/v1/topics", user=later_user, ca=fresh.ca).status == 200
    )
    for url in (f"https://{broker.node.admin}", http):
        broker.wait("the expiry is new", lambda url=url: expiries(url, user, fresh.ca)["server.pem"] == fresh.expiry)
    assert re.search(r"advice certificates \S+server.pem expires at", doctor(broker))


def test_unusable_files_keep_the_previous_certificate(broker):
    old, new = Authority(broker.work, "old"), Authority(broker.work, "new", days=200)
    certificate, key = (
        shutil.copy(old.certificate, broker.work / "own.pem"),
        shutil.copy(old.key, broker.work / "own.key"),
    )
    flags = ["--services-tls-cert", certificate, "--services-tls-key", key, "--services-ca", broker.work / "both.pem"]
    broker.enable_secure_mode().start().node.stop()
    (broker.work / "both.pem").write_text(broker.ca.read_text() + old.ca.read_text())
    services = SupervisedServices(broker, ["http"], *flags)
    services.ca = old.ca
    address = authority(services.start().urls["http"])

    def expiry():
        return expiries(f"https://{broker.node.admin}", administrator(broker), broker.ca)["own.pem"]

    for change, reason in (
        (lambda: shutil.copy(new.certificate, certificate), "does not match the certificate"),
        (lambda: certificate.write_text(new.certificate.read_text()[:200]), "malformed PEM"),
        (certificate.unlink, "cannot read"),
    ):
        change()
        broker.node.wait_for_log(f"keeping the previous one.*{reason}")
        assert is_trusted(address, old.ca) and expiry() == old.expiry

    shutil.copy(new.certificate, certificate)
    shutil.copy(new.key, key)
    broker.wait("the new certificate is in use", lambda: is_trusted(address, new.ca) and expiry() == new.expiry)


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3], ids=["1.2", "1.3"])
def test_client_of_a_removed_ca_cannot_resume_its_session(broker, version):
    own, removed = Authority(broker.work, "own"), Authority(broker.work, "removed")
    clients = shutil.copy(removed.ca, broker.work / "clients.pem")
    host, port = broker.add_listener("SSL").split(":")
    broker.start("--tls-cert", own.certificate, "--tls-key", own.key, "--tls-client-ca", clients)

    def connect(context, session=None):
        """Sends ApiVersions, and returns the session and whether it was resumed."""
        with context.wrap_socket(
            socket.create_connection((host, port), 30), server_hostname=host, session=session
        ) as tls:
            tls.sendall(bytes.fromhex("0000000a 0012 0000 00000007 ffff"))
            if not tls.recv(4):
                raise ConnectionResetError
            return tls.session, tls.session_reused

    def context_of(client):
        context = ssl.create_default_context(cafile=own.ca)
        context.maximum_version = version
        context.load_cert_chain(client.certificate, client.key)
        return context

    context = context_of(removed)
    session, _ = connect(context)
    session, is_resumed = connect(context, session)
    assert is_resumed

    shutil.copy(own.ca, clients)
    broker.wait("the other CA is trusted", lambda: connect(context_of(own)))
    with pytest.raises(OSError):
        connect(context, session)


def test_link_follows_the_new_ca_of_its_source(deploy, broker):
    with deploy("source", Standalone) as source:
        source.start_secure().command("produce", "orders", "before")
        secrets = broker.work / "secrets"
        secrets.mkdir()
        shutil.copy(source.secure / "client.properties", secrets / "source")
        broker.start("--link-secrets-dir", secrets)
        from_source = ["--from", source.bootstrap, "--secret", "source"]
        broker.command("links", "create", "source", *from_source, "--topics", "orders")
        broker.wait("the topic is mirrored", lambda: broker.node.partitions("orders"))

        # The restart closes the link's connections, and gives the source a certificate from the new CA.
        source.cli.run("keys", "new-ca", source.secure)
        broker.node.wait_for_log("certificate reloaded.*ca.pem")
        source.restart()
        source.command("produce", "orders", "after")
        broker.wait("the new record is mirrored", lambda: broker.node.list_offset("orders", 0, -1) == 2)


def test_doctor_reports_an_expired_certificate(broker):
    own = Authority(broker.work, "own")
    expired = broker.work / "expired.pem"
    openssl("x509", "-in", own.certificate, "-key", own.key, "-days", "0", "-out", expired)

    listen = ["--listen", free_address(), "--tls-key", own.key]
    assert re.search(r"ok certificates \S+own.pem expires at", doctor(broker, *listen, "--tls-cert", own.certificate))
    assert re.search(r"problem certificates \S+expired.pem expired at", doctor(broker, *listen, "--tls-cert", expired))
