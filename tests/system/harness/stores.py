"""The object stores under test: SeaweedFS for S3, Azurite for Azure, and a directory. The servers listen on loopback.

Writing needs credentials. Reading does not, so that a bucket can be inspected without the broker's client.
"""

import base64
import contextlib
import email.utils
import hmac
import json
import urllib.error
import urllib.parse
import urllib.request
from pathlib import Path
from xml.etree import ElementTree

from system.harness import tools
from system.harness.ports import free_port
from system.harness.process import TIMEOUT_S, Process
from system.harness.waiting import wait_until

AZURITE_VERSION = "3.37.0"
BUCKET, USER, SECRET = "tiered", "tailwater", "dGFpbHdhdGVy"


def http(url, method="GET", headers=None):
    with urllib.request.urlopen(
        urllib.request.Request(url, method=method, headers=headers or {}), timeout=60
    ) as response:
        return response.read()


class Directory:
    def __init__(self, work):
        self.root = work / "directory"
        self.root.mkdir()

    def url(self, prefix):
        (self.root / prefix).mkdir(exist_ok=True)
        return f"file://{self.root / prefix}"

    def client_environment(self):
        return {}

    def names(self, prefix):
        return [str(path.relative_to(self.root)) for path in (self.root / prefix).rglob("*") if path.is_file()]

    def get(self, name):
        return (self.root / name).read_bytes()

    def close(self):
        pass


class Server(Process):
    """A server process. Subclasses set `words` and `bucket_url`, and define `create_bucket` and `list_page`."""

    def __init__(self, work, name, environment=()):
        super().__init__(work / f"{name}.log", environment)
        self.data = work / name
        self.data.mkdir()
        self.port = free_port()

    def start(self):
        self.spawn(*self.words, cwd=self.data)

        def is_ready():
            self.check_alive()
            with contextlib.suppress(OSError):
                # The bucket exists after a restart.
                with contextlib.suppress(urllib.error.HTTPError):
                    self.create_bucket()
                return self.names("none") == []
            return False

        wait_until(f"{self.data.name} is ready", is_ready, TIMEOUT_S)

    @contextlib.contextmanager
    def stopped(self):
        self.process.terminate()
        self.wait_for_exit()
        try:
            yield
        finally:
            self.start()

    def close(self):
        self.kill()

    def query(self, parameters):
        query = urllib.parse.urlencode({key: value for key, value in parameters.items() if value})
        return ElementTree.fromstring(http(f"{self.bucket_url}?{query}"))

    def names(self, prefix):
        names, token = self.list_page(f"{prefix}/", None)
        while token:
            page, token = self.list_page(f"{prefix}/", token)
            names += page
        return names

    def get(self, name):
        return http(f"{self.bucket_url}/{name}")


class SeaweedFs(Server):
    def __init__(self, work):
        super().__init__(work, "seaweedfs")
        self.filer_port, self.bucket_url = free_port(), f"http://127.0.0.1:{self.port}/{BUCKET}"
        writer = {
            "name": USER,
            "credentials": [{"accessKey": USER, "secretKey": SECRET}],
            "actions": ["Read", "List", "Write"],
        }
        (self.data / "s3.json").write_text(
            json.dumps({"identities": [writer, {"name": "anonymous", "actions": ["Read", "List"]}]})
        )
        self.words = [self.install(), "-logtostderr", "server", "-dir=.", "-ip=127.0.0.1", "-ip.bind=127.0.0.1"]
        self.words += ["-master.telemetry=false", "-master.peers=none", "-volume.max=100", "-volume.preStopSeconds=0"]
        self.words += [
            "-s3",
            "-s3.config=s3.json",
            "-s3.port.iceberg=0",
            "-s3.localSocket=s3.sock",
            "-filer.localSocket=filer.sock",
        ]
        self.sockets = []
        for part, port in {
            "master": free_port(),
            "volume": free_port(),
            "filer": self.filer_port,
            "s3": self.port,
        }.items():
            grpc_port = free_port()
            self.words += [f"-{part}.port={port}", f"-{part}.port.grpc={grpc_port}"]
            self.sockets.append(Path(f"/tmp/seaweedfs-{part}-grpc-{grpc_port}.sock"))
        self.start()

    def close(self):
        super().close()
        for path in self.sockets:
            path.unlink(missing_ok=True)

    @staticmethod
    def install():
        return tools.tool("weed")

    def create_bucket(self):
        http(f"http://127.0.0.1:{self.filer_port}/buckets/{BUCKET}/", "POST")

    def url(self, prefix):
        return f"s3://{BUCKET}/{prefix}"

    def client_environment(self, secret=SECRET):
        endpoint = {
            "AWS_ENDPOINT_URL": f"http://127.0.0.1:{self.port}",
            "AWS_ALLOW_HTTP": "true",
            "AWS_REGION": "us-east-1",
        }
        return {**endpoint, "AWS_ACCESS_KEY_ID": USER, "AWS_SECRET_ACCESS_KEY": secret}

    def list_page(self, prefix, token):
        page = self.query({"list-type": 2, "prefix": prefix, "continuation-token": token})
        return [key.text for key in page.iterfind("{*}Contents/{*}Key")], page.findtext("{*}NextContinuationToken")


class Azurite(Server):
    def __init__(self, work):
        super().__init__(work, "azurite", {"AZURITE_ACCOUNTS": f"{USER}:{SECRET}"})
        self.endpoint = f"http://127.0.0.1:{self.port}/{USER}"
        self.bucket_url = f"{self.endpoint}/{BUCKET}"
        self.words = [
            self.install(),
            "--disableTelemetry",
            "--skipApiVersionCheck",
            "--silent",
            "--location",
            self.data,
        ]
        self.words += ["--blobHost", "127.0.0.1", "--blobPort", self.port]
        self.start()

    @staticmethod
    def install():
        prefix = tools.CACHE / f"azurite-{AZURITE_VERSION}"
        path = prefix / "node_modules/.bin/azurite-blob"
        if not path.exists():
            tools.run(
                "npm",
                "install",
                "--prefix",
                prefix,
                "--ignore-scripts",
                "--no-audit",
                "--no-fund",
                f"azurite@{AZURITE_VERSION}",
            )
        return path

    def create_bucket(self):
        """Sends Create Container with Shared Key authorization, in which the eleven standard headers are empty."""
        headers = {
            "x-ms-blob-public-access": "container",
            "x-ms-date": email.utils.formatdate(usegmt=True),
            "x-ms-version": "2023-11-03",
        }
        signed = ["PUT", *[""] * 11, *map(":".join, headers.items()), f"/{USER}/{USER}/{BUCKET}", "restype:container"]
        signature = base64.b64encode(
            hmac.digest(base64.b64decode(SECRET), "\n".join(signed).encode(), "sha256")
        ).decode()
        http(
            f"{self.bucket_url}?restype=container", "PUT", {**headers, "Authorization": f"SharedKey {USER}:{signature}"}
        )

    def url(self, prefix):
        return f"az://{BUCKET}/{prefix}"

    def client_environment(self, secret=SECRET):
        endpoint = {"AZURE_STORAGE_ENDPOINT": self.endpoint, "AZURE_ALLOW_HTTP": "true"}
        return {**endpoint, "AZURE_STORAGE_ACCOUNT_NAME": USER, "AZURE_STORAGE_ACCOUNT_KEY": secret}

    def list_page(self, prefix, token):
        page = self.query({"restype": "container", "comp": "list", "prefix": prefix, "marker": token})
        return [name.text for name in page.iterfind("Blobs/Blob/Name")], page.findtext("NextMarker")


STORES = {"s3": SeaweedFs, "az": Azurite, "file": Directory}
