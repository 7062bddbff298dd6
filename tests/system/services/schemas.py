"""Requests for the registry."""

import json

from system.harness.deployment import unique
from system.harness.web import request


def record(*fields, name="Order"):
    """Returns a request with an Avro record of `int` fields. Those that end in `?` have a default."""
    fields = [
        {"name": each.rstrip("?"), "type": "int", **({"default": 0} if each.endswith("?") else {})} for each in fields
    ]
    return {"schema": json.dumps({"type": "record", "name": name, "fields": fields})}


def unique_record():
    return record("a", name=unique("R").replace("-", "_"))


def caller(url, **options):
    return lambda method, path, body=None: request(method, url + path, body, **options)
