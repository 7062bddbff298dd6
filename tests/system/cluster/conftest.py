import pytest


@pytest.fixture
def cluster(namespace_cluster):
    """An empty cluster in network namespaces, with settings for `workload` and `replicas`."""
    namespace_cluster.configure(
        {
            "group.consumer.heartbeat.interval.ms": 3000,
            "group.initial.rebalance.delay.ms": 0,
            # Each replica compacts on its own schedule, after which their batches could not be compared.
            "log.cleaner.min.compaction.lag.ms": 86_400_000,
        }
    )
    return namespace_cluster


def pytest_terminal_summary(terminalreporter):
    """Prints the property `outcome` of the tests that record one, so that Kafka's stands beside Tailwater's."""
    reports = [report for status in ("passed", "failed") for report in terminalreporter.getreports(status)]
    outcomes = {value for report in reports for name, value in report.user_properties if name == "outcome"}
    if outcomes:
        terminalreporter.section("losses and leader changes")
        for outcome in sorted(outcomes):
            terminalreporter.line(outcome)
