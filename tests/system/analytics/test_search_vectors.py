"""Semantic and hybrid search."""
import json
import queue
import shutil
import threading
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import harness
import installation
from test_search import SearchCase

REFERENCE = json.loads((Path(__file__).parents[2] / "src/services/embeddings/testdata/reference.json").read_text())
MODEL = REFERENCE["model"]
MODELS = installation.CACHE / "models"
TICKETS = [
    {"id": "T100", "text": "My card was charged twice for the same order."},
    {"id": "T200", "text": "The parcel has not arrived yet."},
    {"id": "T300", "text": "I forgot my password."},
]


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        status, body, *headers = self.server.respond(self)
        body = body if isinstance(body, bytes) else json.dumps(body).encode()
        self.send_response(status)
        for header in [("Content-Length", len(body)), ("Connection", "close"), *headers]:
            self.send_header(*header)
        self.end_headers()
        self.wfile.write(body)

    do_POST = do_GET

    def log_message(self, *_):
        pass


def embed_by_counting(handler):
    """An embeddings endpoint whose vectors count the letters a and b."""
    body = json.loads(handler.rfile.read(int(handler.headers["Content-Length"])))
    if handler.headers["Authorization"] != "Bearer right-key":
        return 401, {"error": {"message": handler.headers["Authorization"]}}
    if handler.path != "/v1/embeddings" or body["model"] != "letters" or "poison" in body["input"]:
        return 400, {"error": {"message": "bad input"}}
    return 200, {"data": [{"index": n, "embedding": [text.count("a"), text.count("b"), 0.1]} for n, text in enumerate(body["input"])][::-1]}


class Vectors(SearchCase):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        MODELS.mkdir(parents=True, exist_ok=True)
        cls.service.directory.mkdir(exist_ok=True)
        (cls.service.directory / "models").symlink_to(MODELS)

    def serve(self, respond, host="127.0.0.1"):
        server = self.enterContext(ThreadingHTTPServer((host, 0), Handler))
        server.respond = respond
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        self.addCleanup(server.shutdown)
        return f"http://{host}:{server.server_port}"

    def endpoint(self, respond=embed_by_counting, model="letters"):
        (self.secrets / "key").write_text("right-key\n")
        return {"vectors": {"endpoint": self.serve(respond) + "/v1", "model": model, "api_key_secret": "key"}}

    def test_local_model(self):
        topic = self.indexed_topic(TICKETS, {"vectors": {"model": MODEL, "text_fields": ["text"]}})
        self.assertEqual(self.offsets(topic, "late delivery"), [])
        self.assertEqual(self.offsets(topic, "late delivery", mode="semantic")[0], 1)
        self.assertEqual(self.offsets(topic, "late delivery T300", mode="hybrid"), [2, 1, 0])
        vector = next(case["vector"] for case in REFERENCE["cases"] if case["text"] == TICKETS[0]["text"])
        self.assertAlmostEqual(self.search(topic, mode="semantic", vector=vector).ok()["hits"][0]["score"], 1, places=5)
        self.control(topic, "pause")
        self.service.restart()
        self.wait_for_total(topic, "", 3)
        self.assertEqual(self.sql(f"SELECT id FROM search('{topic}', 'cannot log in', 1, 'semantic')").ok()["rows"], [["T300"]])

    def test_vector_field(self):
        values = [{"v": [1, 0], "color": "red"}, {"v": [5, 5], "color": "blue"}, {"v": [1, 2, 3]}, {"color": "red"}]
        topic = self.indexed_topic(values, {"vectors": {"field": "v"}}, on_error="skip")
        self.assertIn("3 dimensions instead of 2", self.catch_up(topic)["status"]["warning"])
        self.assertEqual(self.offsets(topic, mode="semantic", vector=[0, 3]), [1, 0])
        self.assertEqual(self.offsets(topic, mode="semantic", vector=[0, 3], filter="color:red"), [0])
        self.search(topic, mode="semantic", vector=[1]).rejected(40002, "dimensions")
        self.search(topic, mode="semantic", vector=[0, 0]).rejected(40002, "zero")

    def test_endpoint_failures_skip_only_bad_records(self):
        topic = self.indexed_topic(["aaa", "poison", "bbb"], self.endpoint(), on_error="skip")
        (self.secrets / "key").write_text("wrong-key")
        self.produce(topic, ["ab"])
        self.assertNotIn("wrong-key", str(self.service.wait_for_state("indexes", topic, "retrying", "401")))
        self.assertEqual(self.offsets(topic, "aaa"), [0])
        (self.secrets / "key").write_text("right-key")
        self.assertEqual(self.catch_up(topic)["status"]["records_rejected"], 1)
        self.assertEqual(self.offsets(topic, "b", mode="semantic"), [2, 3, 0])
        self.create_index(topic, self.endpoint(model="unknown"), name="unknown-model", on_error="skip")
        self.service.wait_for_state("indexes", "unknown-model", "failed", "bad input")

    def test_limits_concurrent_searches(self):
        arrivals, release = queue.Queue(), threading.Event()

        def stall(handler):
            arrivals.put(None)
            release.wait()
            return embed_by_counting(handler)

        topic = self.indexed_topic([], self.endpoint(stall))
        pool, searches = self.enterContext(ThreadPoolExecutor(16)), []
        self.addCleanup(release.set)
        for _ in range(16):
            searches.append(pool.submit(self.offsets, topic, "a", mode="semantic"))
            arrivals.get(timeout=60)
        self.assertIn("concurrent searches", self.search(topic).ok(503)["message"])
        release.set()
        self.assertEqual([search.result() for search in searches], [[]] * 16)

    def test_rejects_invalid_settings(self):
        topic = self.topic()
        for vectors, says in [
            ({}, "vector field or a model"),
            ({"model": "../model"}, "Hugging Face ID"),
            ({"model": "m", "endpoint": "https://user:key@api.invalid"}, "without a user name"),
            ({"model": "m", "endpoint": "http://api.invalid", "api_key_secret": "key"}, "unencrypted"),
            ({"model": "m", "endpoint": "https://api.invalid", "api_key_secret": "missing"}, "cannot read secret"),
        ]:
            self.service.request("POST", "/v1/indexes", {"name": topic, "topic": topic, "index": {"vectors": vectors}}).rejected(40002, says)
        self.create_index(topic, {"vectors": {"model": str(self.work / "missing")}})
        self.service.wait_for_state("indexes", topic, "failed", "config.json")

    @harness.slow
    def test_private_mirror_and_changed_model_folder(self):
        self.control(self.indexed_topic([], {"vectors": {"model": MODEL}}), "pause")
        cdn = self.serve(lambda handler: (400, b"") if "Authorization" in handler.headers else (200, (MODELS / MODEL / handler.path[1:]).read_bytes()), "127.0.0.2")

        def hub(handler):
            if handler.headers["Authorization"] != "Bearer token" or "/private/" not in handler.path:
                return 401, b""
            if handler.path.startswith("/private/model/resolve/main/"):
                return 307, b"", ("Location", "/cache" + handler.path)
            return 302, b"", ("Location", cdn + handler.path.split("/main")[1])

        self.service.environment.update(HF_ENDPOINT=self.serve(hub), HF_TOKEN="token")
        self.addCleanup(shutil.rmtree, MODELS / "private", ignore_errors=True)
        self.service.restart()
        self.control(self.indexed_topic([], {"vectors": {"model": "private/model"}}), "pause")
        folder = Path(shutil.move(MODELS / "private/model", self.work))
        topic = self.indexed_topic(TICKETS, {"vectors": {"model": str(folder)}})
        build = next(self.directory(topic).iterdir())
        self.control(topic, "pause")
        (folder / "1_Pooling/config.json").write_text('{"pooling_mode_cls_token": true}')
        self.service.restart()
        self.wait_for_total(topic, "", 3)
        self.search(topic, "late delivery", mode="semantic").rejected(50302, "resume it")
        self.control(topic, "resume")
        self.catch_up(topic)
        self.wait_for_total(topic, "", 3)
        self.assertFalse(build.exists())
        self.assertEqual(self.offsets(topic, "late delivery", mode="semantic")[0], 1)
