"""Links to a source that requires Amazon MSK's IAM authentication."""

import contextlib
import datetime
import http.server
import json
import threading

import pytest

from system.links.commands import links, wait_for_records
from system.links.msk import REGION, Msk

# The lines that AWS gives Java clients, without TLS, and with the region that the host name lacks.
PROPERTIES = f"""
security.protocol=SASL_PLAINTEXT
sasl.mechanism=AWS_MSK_IAM
sasl.jaas.config=software.amazon.msk.auth.iam.IAMLoginModule required;
sasl.client.callback.handler.class=software.amazon.msk.auth.iam.IAMClientCallbackHandler
sasl.aws.region={REGION}
"""
# Session tokens have characters that the signature must encode.
TOKEN = "session/token+with=reserved characters"


@pytest.fixture
def msk(new, cleanup):
    """A source whose topic `orders` has the record `first`, and that accepts the access key `AKIAFIRST`."""
    source = new("source")
    msk = cleanup.enter_context(contextlib.closing(Msk(source.node.address)))
    source.start("--advertise", msk.address)

    msk.allow_only("AKIAFIRST", "first-secret")
    msk.properties = source.work / "msk"
    msk.properties.write_text(PROPERTIES)
    source.cli.environment.update(AWS_ACCESS_KEY_ID="AKIAFIRST", AWS_SECRET_ACCESS_KEY="first-secret")
    msk.cli = source.cli
    msk.cli.run("produce", "orders", "first", "-b", msk.address, "-F", msk.properties)
    return msk


def link_to(msk, new, extra_properties="", **environment):
    """Starts a broker with a link to `msk`."""
    destination = new("destination")
    destination.node.environment.update(environment)
    (destination.work / "msk").write_text(PROPERTIES + extra_properties)
    destination.start("--link-secrets-dir", destination.work)
    links(destination, "create", "--from", msk.address, "--topics", "orders", "--refresh", "200ms", "--secret", "msk")
    return destination


def temporary_credentials(key_id, secret):
    """Returns credentials that are about to expire, so that they are not reused."""
    expiration = datetime.datetime.now(datetime.UTC) + datetime.timedelta(minutes=4)
    return {"AccessKeyId": key_id, "SecretAccessKey": secret, "Expiration": expiration.isoformat(timespec="seconds")}


def test_wrong_secret_and_unsupported_role_are_rejected(msk):
    command = ["topics", "list", "-b", msk.address, "-F", msk.properties]
    msk.cli.environment["AWS_SECRET_ACCESS_KEY"] = "wrong"
    msk.cli.run(*command, status=1, says="Access denied")

    role = 'sasl.jaas.config=software.amazon.msk.auth.iam.IAMLoginModule required awsRoleArn="arn:aws:iam::1:role/a";'
    msk.properties.write_text(PROPERTIES + role)
    msk.cli.run(*command, status=2, says="awsRoleArn is not supported")


def test_link_follows_rotating_credentials(msk, new, tmp_path):
    path = tmp_path / "credentials.json"

    def rotate(key_id, secret):
        path.with_suffix(".new").write_text(json.dumps(temporary_credentials(key_id, secret) | {"SessionToken": TOKEN}))
        path.with_suffix(".new").replace(path)

    rotate("ASIAFIRST", "first")
    msk.allow_only("ASIAFIRST", "first", TOKEN)
    destination = link_to(msk, new, f"sasl.aws.credentials=command:cat {path}")
    wait_for_records(destination, "first")

    # The link reports that its key is no longer valid, and continues once it gets the next one.
    msk.allow_only("ASIASECOND", "second", TOKEN)
    destination.wait("the link fails", lambda: "Access denied" in str(links(destination, "status")))
    rotate("ASIASECOND", "second")
    destination.wait("the link authenticates again", lambda: "ASIASECOND" in msk.accepted)

    credentials = f"sasl.aws.credentials=file:{path}"
    msk.cli.run("produce", "orders", "second", "-b", msk.address, "-F", msk.properties, "-X", credentials)
    wait_for_records(destination, "first", "second")


def test_full_edition_uses_the_role_of_its_pod(msk, new, cleanup, tmp_path):
    class PodIdentityAgent(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_response(200)
            self.end_headers()
            self.wfile.write(json.dumps(temporary_credentials("ASIAPOD", "pod") | {"Token": TOKEN}).encode())

    agent = cleanup.enter_context(http.server.ThreadingHTTPServer(("127.0.0.1", 0), PodIdentityAgent))
    threading.Thread(target=agent.serve_forever, args=[0.05], daemon=True).start()
    cleanup.callback(agent.shutdown)
    (tmp_path / "token").write_text("service-account-token")

    msk.allow_only("ASIAPOD", "pod", TOKEN)
    destination = link_to(
        msk,
        new,
        AWS_CONTAINER_CREDENTIALS_FULL_URI=f"http://127.0.0.1:{agent.server_port}/",
        AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE=str(tmp_path / "token"),
    )
    wait_for_records(destination, "first")
