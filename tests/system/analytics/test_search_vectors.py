"""Semantic and hybrid search."""

import json
import queue
import shutil
import threading
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from system import ROOT
from system.harness import installation

pytestmark = pytest.mark.brokers("standalone", "kafka")


REFERENCE = json.loads((ROOT / "src/services/analytics/embeddings/testdata/reference.json").read_text())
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
    return 200, {
        "data": [
            {"index": n, "embedding": [text.count("a"), text.count("b"), 0.1]} for n, text in enumerate(body["input"])
        ][::-1]
    }


@pytest.fixture(scope="module", autouse=True)
def cached_models(service):
    MODELS.mkdir(parents=True, exist_ok=True)
    service.directory.mkdir(exist_ok=True)
    (service.directory / "models").symlink_to(MODELS)


def serve(cleanup, respond, host="127.0.0.1"):
    server = cleanup.enter_context(ThreadingHTTPServer((host, 0), Handler))
    server.respond = respond
    threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
    cleanup.callback(server.shutdown)
    return f"http://{host}:{server.server_port}"


def endpoint(service, cleanup, respond=embed_by_counting, model="letters"):
    (service.secrets / "key").write_text("right-key\n")
    return {"vectors": {"endpoint": serve(cleanup, respond) + "/v1", "model": model, "api_key_secret": "key"}}


def test_local_model(service, indexes):
    topic = indexes.indexed_topic(TICKETS, {"vectors": {"model": MODEL, "text_fields": ["text"]}})
    assert indexes.offsets(topic, "late delivery") == []
    assert indexes.offsets(topic, "late delivery", mode="semantic")[0] == 1
    assert indexes.offsets(topic, "late delivery T300", mode="hybrid") == [2, 1, 0]
    vector = next(case["vector"] for case in REFERENCE["cases"] if case["text"] == TICKETS[0]["text"])
    assert indexes.search(topic, mode="semantic", vector=vector).ok()["hits"][0]["score"] == pytest.approx(1, abs=5e-6)
    indexes.control(topic, "pause")
    service.restart()
    indexes.wait_for_total(topic, "", 3)
    assert indexes.sql(f"SELECT id FROM search('{topic}', 'cannot log in', 1, 'semantic')").ok()["rows"] == [["T300"]]


def test_vector_field(indexes):
    values = [{"v": [1, 0], "color": "red"}, {"v": [5, 5], "color": "blue"}, {"v": [1, 2, 3]}, {"color": "red"}]
    topic = indexes.indexed_topic(values, {"vectors": {"field": "v"}}, on_error="skip")
    assert "3 dimensions instead of 2" in indexes.catch_up(topic)["status"]["warning"]
    assert indexes.offsets(topic, mode="semantic", vector=[0, 3]) == [1, 0]
    assert indexes.offsets(topic, mode="semantic", vector=[0, 3], filter="color:red") == [0]
    indexes.search(topic, mode="semantic", vector=[1]).rejected(40002, "dimensions")
    indexes.search(topic, mode="semantic", vector=[0, 0]).rejected(40002, "zero")


def test_endpoint_failures_skip_only_bad_records(broker, service, indexes, cleanup):
    topic = indexes.indexed_topic(["aaa", "poison", "bbb"], endpoint(service, cleanup), on_error="skip")
    (service.secrets / "key").write_text("wrong-key")
    broker.produce(topic, ["ab"])
    assert "wrong-key" not in str(service.wait_for_state("indexes", topic, "retrying", "401"))
    assert indexes.offsets(topic, "aaa") == [0]
    (service.secrets / "key").write_text("right-key")
    assert indexes.catch_up(topic)["status"]["records_rejected"] == 1
    assert indexes.offsets(topic, "b", mode="semantic") == [2, 3, 0]
    indexes.create(topic, endpoint(service, cleanup, model="unknown"), name="unknown-model", on_error="skip")
    service.wait_for_state("indexes", "unknown-model", "failed", "bad input")


def test_limits_concurrent_searches(service, indexes, cleanup):
    arrivals, release = queue.Queue(), threading.Event()

    def stall(handler):
        arrivals.put(None)
        release.wait()
        return embed_by_counting(handler)

    topic = indexes.indexed_topic([], endpoint(service, cleanup, stall))
    pool, searches = cleanup.enter_context(ThreadPoolExecutor(17)), []
    cleanup.callback(release.set)
    # This is one user's share of 32.
    for _ in range(17):
        searches.append(pool.submit(indexes.offsets, topic, "a", mode="semantic"))
        arrivals.get(timeout=60)
    assert "concurrent searches" in indexes.search(topic).ok(503)["message"]
    release.set()
    assert [search.result() for search in searches] == [[]] * 17


def test_rejects_invalid_settings(broker, service, indexes):
    topic = broker.topic()
    for vectors, says in [
        ({}, "vector field or a model"),
        ({"model": "../model"}, "Hugging Face ID"),
        ({"model": "m", "endpoint": "https://user:key@api.invalid"}, "without a user name"),
        ({"model": "m", "endpoint": "http://api.invalid", "api_key_secret": "key"}, "unencrypted"),
        ({"model": "m", "endpoint": "https://api.invalid", "api_key_secret": "missing"}, "cannot read secret"),
    ]:
        service.request("POST", "/v1/indexes", {"name": topic, "topic": topic, "index": {"vectors": vectors}}).rejected(
            40002, says
        )
    indexes.create(topic, {"vectors": {"model": str(broker.work / "missing")}})
    service.wait_for_state("indexes", topic, "failed", "config.json")


@pytest.mark.slow
def test_private_mirror_and_changed_model_folder(broker, service, indexes, cleanup):
    indexes.control(indexes.indexed_topic([], {"vectors": {"model": MODEL}}), "pause")
    cdn = serve(
        cleanup,
        lambda handler: (
            (400, b"")
            if "Authorization" in handler.headers
            else (200, (MODELS / MODEL / handler.path[1:]).read_bytes())
        ),
        "127.0.0.2",
    )

    def hub(handler):
        if handler.headers["Authorization"] != "Bearer token" or "/private/" not in handler.path:
            return 401, b""
        if handler.path.startswith("/private/model/resolve/main/"):
            return 307, b"", ("Location", "/cache" + handler.path)
        return 302, b"", ("Location", cdn + handler.path.split("/main")[1])

    service.environment.update(HF_ENDPOINT=serve(cleanup, hub), HF_TOKEN="token")
    cleanup.callback(shutil.rmtree, MODELS / "private", ignore_errors=True)
    service.restart()
    indexes.control(indexes.indexed_topic([], {"vectors": {"model": "private/model"}}), "pause")
    folder = Path(shutil.move(MODELS / "private/model", broker.work))
    topic = indexes.indexed_topic(TICKETS, {"vectors": {"model": str(folder)}})
    build = next(indexes.directory(topic).iterdir())
    indexes.control(topic, "pause")
    (folder / "1_Pooling/config.json").write_text('{"pooling_mode_cls_token": true}')
    service.restart()
    indexes.wait_for_total(topic, "", 3)
    indexes.search(topic, "late delivery", mode="semantic").rejected(50302, "resume it")
    indexes.control(topic, "resume")
    indexes.catch_up(topic)
    indexes.wait_for_total(topic, "", 3)
    assert not build.exists()
    assert indexes.offsets(topic, "late delivery", mode="semantic")[0] == 1
