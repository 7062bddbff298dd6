"""Transforms, views and pipelines on three nodes, one for each engine."""

import json
import shutil

from confluent_kafka.admin import AlterConfigOpType, ConfigEntry, ConfigResource

from system.analytics.pipelines import WebServer
from system.analytics.processors import Processors
from system.analytics.service import AnalyticsService

EAGER_COMPACTION = {"segment.ms": "200", "max.compaction.lag.ms": "200", "min.cleanable.dirty.ratio": "0"}


def test_exactly_once_through_failovers_and_a_restore_from_compacted_state(cluster, cleanup):
    cluster.configure({"log.cleaner.backoff.ms": 200})
    service = AnalyticsService(cluster.start()).start()
    transforms, views = (Processors(kind, service, cleanup) for kind in ("transform", "view"))
    cluster.create_topic("numbers", 1)
    numbers, hook = [], WebServer(cleanup)
    Processors("pipeline", service, cleanup).create(
        source={"topics": ["numbers"]}, output={"webhook": {"url": hook.url}}
    )

    def produce():
        numbers.extend(added := range(len(numbers), len(numbers) + 100))
        cluster.produce("numbers", [{"n": n} for n in added])

    def check():
        cluster.wait(
            "the webhook has each number once", lambda: [json.loads(it)["n"] for it in hook.accepted()] == numbers
        )
        assert [json.loads(it)["n"] for it in transforms.values(copy)] == numbers
        assert sorted(views.rows(totals)) == [[rest, sum(numbers[rest::7]), len(numbers[rest::7])] for rest in range(7)]

    produce()
    transforms.caught_up(copy := transforms.create(topic="numbers", jq="."))
    views.caught_up(totals := views.create(sql=f"SELECT n % 7, sum(n), count(DISTINCT n) FROM {copy} GROUP BY 1"))
    [state] = [it for it in cluster.admin.list_topics(timeout=60).topics if it.startswith(f"_tailwater-state-{totals}")]
    first_offsets = {it.offset() for it in cluster.consume(state)}
    resource = ConfigResource(
        "topic",
        state,
        incremental_configs=[
            ConfigEntry(*it, incremental_operation=AlterConfigOpType.SET) for it in EAGER_COMPACTION.items()
        ],
    )
    cluster.admin.incremental_alter_configs([resource])[resource].result()
    for node in cluster.nodes.values():
        produce()
        node.kill()
        produce()
        check()
        node.start()
        cluster.wait_until_replicated()
    cluster.wait("the state is compacted", lambda: first_offsets - {it.offset() for it in cluster.consume(state)})
    service.kill()
    shutil.rmtree(service.directory / "state")
    service.start()
    produce()
    check()
