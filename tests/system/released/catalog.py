"""The part of an Iceberg REST catalog that a sink uses, on PyIceberg's metadata rules. Its state is files in `directory`."""

import http.server
import json
import threading

from pyiceberg.partitioning import UNPARTITIONED_PARTITION_SPEC
from pyiceberg.schema import Schema
from pyiceberg.table import CommitTableRequest, StaticTable
from pyiceberg.table.metadata import TableMetadataUtil, new_table_metadata
from pyiceberg.table.sorting import UNSORTED_SORT_ORDER
from pyiceberg.table.update import update_table_metadata

ADDRESS = ("127.0.0.1", 8181)
URL = "http://{}:{}".format(*ADDRESS)


class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        with self.server.lock:
            status, response = self.server.respond(self.path.split("/")[2:], body and json.loads(body))
        data = json.dumps(response).encode()
        self.send_response_only(status)
        self.send_header("Content-Length", str(len(data)))
        self.end_headers()
        self.wfile.write(data)

    do_POST = do_GET


class Catalog(http.server.ThreadingHTTPServer):
    """A running catalog of unpartitioned tables with one writer each."""

    def __init__(self, directory, clock, cleanup):
        super().__init__(ADDRESS, Handler)
        self.directory, self.clock, self.lock = directory, clock, threading.Lock()
        threading.Thread(target=self.serve_forever, args=(0.05,), daemon=True).start()
        cleanup.enter_context(self)
        cleanup.callback(self.shutdown)

    def file(self, table):
        return self.directory / table / "current.metadata.json"

    def read(self, table):
        with self.lock:
            loaded = StaticTable.from_metadata(str(self.file(table)))
        return loaded.scan().to_arrow()

    def respond(self, path, body):
        match path:
            case ["config"] | ["namespaces", _]:
                return 200, {}
            case ["namespaces", _, "tables"] if body["stage-create"]:
                return 406, {}
            case ["namespaces", _, "tables"]:
                table = body["name"]
                schema, location = Schema.model_validate(body["schema"]), f"file://{self.directory / table}"
                order, properties = UNSORTED_SORT_ORDER, body["properties"]
                self.store(table, new_table_metadata(schema, UNPARTITIONED_PARTITION_SPEC, order, location, properties))
            case ["namespaces", _, "tables", table] if body:
                commit = CommitTableRequest.model_validate(body)
                metadata = TableMetadataUtil.parse_raw(self.file(table).read_text())
                for requirement in commit.requirements:
                    requirement.validate(metadata)
                self.store(table, update_table_metadata(metadata, commit.updates))
            case ["namespaces", _, "tables", table] if self.file(table).exists():
                pass
            case _:
                return 404, {}

        file = self.file(table)
        return 200, {"metadata-location": f"file://{file}", "metadata": json.loads(file.read_text())}

    def store(self, table, metadata):
        self.file(table).parent.mkdir(parents=True, exist_ok=True)
        dated = metadata.model_copy(update={"last_updated_ms": self.clock.now_s() * 1000})
        self.file(table).write_text(dated.model_dump_json())
