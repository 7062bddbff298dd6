"""SeaweedFS as an S3 server and an Iceberg REST catalog, on loopback."""

import contextlib
import json

import requests
from pyiceberg.catalog.rest import RestCatalog

from system.harness import stores
from system.harness.ports import free_port
from system.harness.waiting import wait_until

# The table bucket that the catalog uses for requests without a prefix.
WAREHOUSE = "warehouse"


class Lakehouse(stores.SeaweedFs):
    def __init__(self, work):
        self.catalog_port = free_port()
        self.catalog_url = f"http://127.0.0.1:{self.catalog_port}"
        super().__init__(work)
        headers = {"X-Amz-Target": "S3Tables.CreateTableBucket", "Content-Type": "application/x-amz-json-1.1"}
        requests.post(
            f"http://127.0.0.1:{self.port}/", json={"name": WAREHOUSE}, headers=headers, timeout=60
        ).raise_for_status()

    def start(self):
        self.words = [
            f"-s3.port.iceberg={self.catalog_port}" if word == "-s3.port.iceberg=0" else word for word in self.words
        ]
        # The catalog's only authentication is SigV4, so its clients are anonymous. Signed S3 requests are still verified.
        config = json.loads((self.data / "s3.json").read_text())
        for identity in config["identities"]:
            identity["actions"] = ["Admin", "Read", "List", "Write"]
        (self.data / "s3.json").write_text(json.dumps(config))
        super().start()

        def is_ready():
            with contextlib.suppress(requests.ConnectionError):
                return requests.get(f"{self.catalog_url}/v1/config", timeout=60).ok

        wait_until("the catalog is ready", is_ready)

    def catalog(self):
        credentials = {"s3.access-key-id": stores.USER, "s3.secret-access-key": stores.SECRET}
        return RestCatalog(
            "test",
            uri=self.catalog_url,
            **credentials,
            **{"s3.endpoint": f"http://127.0.0.1:{self.port}", "s3.region": "us-east-1"},
        )
