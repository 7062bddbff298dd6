"""The clients of the matrix. Each is a function that tests a `Target`, and reports its cases as subtests."""

from confluent_kafka import OFFSET_BEGINNING

from system import TESTS
from system.clients import aio, confluent, kcat, transactions
from system.clients.vectors import VECTORS, compare
from system.harness.installation import JARS, JAVA, SCRATCH

PROGRAMS = TESTS / "clients"
GO_MATRIX = SCRATCH / "go/matrix"


def java(target, subtests, source="Matrix.java"):
    words = [*JAVA, "-Xmx512m", "-cp", JARS]
    if target.credentials:
        words.append(f"-Dorg.apache.kafka.sasl.oauthbearer.allowed.urls=file://{target.credentials.token_file}")
    target.run_program(subtests, *words, PROGRAMS / "java" / source, target.bootstrap)


def kafkajs(target, subtests):
    """Runs kafkajs, and compares what it wrote byte for byte with librdkafka."""
    target.run_program(subtests, "node", PROGRAMS / "node/matrix.js", target.bootstrap)

    # kafkajs cannot send null header values.
    written = [{**vector, "headers": [(name, value or b"") for name, value in vector["headers"]]} for vector in VECTORS]
    for codec, acks in target.cells():
        topic = f"{target.prefix}-kafkajs-{codec}-{acks}"
        with subtests.test(f"confluent reads {topic}"):
            compare(confluent.read(target, topic, OFFSET_BEGINNING, len(written)), 0, written)


def franz_go(target, subtests):
    target.run_program(subtests, GO_MATRIX, target.bootstrap)


def java_transactions(target, subtests):
    java(target, subtests, "Transactions.java")


def kafkajs_transactions(target, subtests):
    target.run_program(subtests, "node", PROGRAMS / "node/transactions.js", target.bootstrap)


def franz_go_transactions(target, subtests):
    target.run_program(subtests, GO_MATRIX, "transactions", target.bootstrap)


def console_tools(target, subtests):
    target.run_program(subtests, PROGRAMS / "java/console", target.bootstrap, SCRATCH / "java/jars")


# These produce and consume with every codec and acks level, and can authenticate.
RECORDS = {
    "kcat": kcat.check,
    "java": java,
    "confluent": confluent.check,
    "aiokafka": aio.check,
    "kafkajs": kafkajs,
    "franz-go": franz_go,
}
TRANSACTIONS = {
    "java": java_transactions,
    "python": transactions.check,
    "kafkajs": kafkajs_transactions,
    "franz-go": franz_go_transactions,
}
