"""A topic with the records and markers that a capture would write."""

import json

from system.analytics.lake import change

TYPES = {
    "int": {"type": "int32"},
    "bigint": {"type": "int64"},
    "text": {"type": "string"},
    "boolean": {"type": "boolean"},
    "decimal": {"type": "bytes", "name": "org.apache.kafka.connect.data.Decimal", "parameters": {"scale": "2"}},
    "timestamp": {"type": "int64", "name": "io.debezium.time.MicroTimestamp"},
}


class CapturedTable:
    """Writes Kafka Connect's JSON. Each column's type is a key of `TYPES` or a Connect schema, and `id` is the key."""

    def __init__(self, broker, topic=None, **columns):
        self.broker, self.topic, self.columns = broker, topic or broker.topic(), columns

    def record(self, op, row):
        fields = {
            name: {"field": name, **(TYPES[of] if isinstance(of, str) else of)} for name, of in self.columns.items()
        }
        image = {"field": "after", "type": "struct", "fields": list(fields.values())}
        key, value = change(op, **(dict.fromkeys(self.columns) | row))
        return (
            {"schema": {"type": "struct", "fields": [fields["id"]]}, "payload": key},
            {"schema": {"type": "struct", "fields": [image]}, "payload": value},
        )

    def write(self, op, *rows):
        """Writes an event for each row, which is a tuple with a value for each column."""
        self.broker.produce(self.topic, [self.record(op, dict(zip(self.columns, row))) for row in rows])

    def mark(self, kind, headers=(), **content):
        marker = ("__tailwater.marker", json.dumps({"type": kind, **content}))
        self.broker.produce(self.topic, [(None, None)], headers=[marker, *headers])

    def alter(self, columns=None, dropped=(), renamed=None, filled=None):
        """Announces new `columns`. `filled` has the values of the existing rows."""
        self.columns = columns or self.columns
        _, template = self.record("r", filled or {})
        headers = [("__tailwater.template", json.dumps(template))]
        self.mark("columns", headers, dropped=dropped, renamed=renamed or {}, filled=list(filled or {}))
