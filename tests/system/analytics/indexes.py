"""The fixture `indexes`."""

from system.harness.waiting import wait_until

ORDERS = [
    ("o-0", {"customer": "alice", "status": "failed", "price": 5}),
    ("o-1", {"customer": "alice", "status": "paid", "price": 12.5}),
    ("o-2", {"customer": "bob", "status": "failed", "price": 40, "note": "a gift for Alice"}),
]


class Indexes:
    """Indexes that have the name of their topic, and are deleted at the end of the test."""

    def __init__(self, service, cleanup):
        self.service, self.broker, self.cleanup = service, service.broker, cleanup

    def create(self, topic, index=None, **settings):
        spec = {"name": topic, "topic": topic, "index": index or {}, **settings}
        job = self.service.request("POST", "/v1/indexes", spec, self.service.root).ok(201)
        self.cleanup.callback(self.service.request, "DELETE", f"/v1/indexes/{spec['name']}", user=self.service.root)
        return job

    def indexed_topic(self, values, index=None, configs=None, **settings):
        topic = self.broker.topic(configs=configs)
        self.broker.produce(topic, values)
        self.create(topic, index, **settings)
        self.catch_up(topic)
        return topic

    def catch_up(self, name):
        return self.service.wait_until_caught_up("indexes", name, user=self.service.root)

    def control(self, name, action):
        self.service.request("POST", f"/v1/indexes/{name}/{action}", user=self.service.root).ok()

    def directory(self, name):
        return self.service.directory / "indexes" / self.service.request("GET", f"/v1/indexes/{name}").ok()["id"]

    def search(self, topic, query="", service=None, user=None, **options):
        return (service or self.service).request(
            "POST", "/v1/search", {"topic": topic, "query": query, **options}, user or self.service.root
        )

    def offsets(self, topic, query="", **options):
        return [hit["offset"] for hit in self.search(topic, query, **options).ok()["hits"]]

    def wait_for_total(self, topic, query, total, **options):
        def result():
            response = self.search(topic, query, **options)
            return response.status != 503 and response.ok()["total"] == total and response.json

        return wait_until(f"{total} records match", result, 120)

    def sql(self, text, user=None, service=None):
        return (service or self.service).request("POST", "/v1/query", {"sql": text}, user or self.service.root)
