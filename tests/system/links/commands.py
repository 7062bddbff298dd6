"""Shortcuts for `tailwater links`, as a deployment's administrator."""

LINK = "standby"


def links(side, command, *flags, link=LINK, **expected):
    """Runs a command about a link, and returns its rows unless it is expected to fail."""
    run = side.cli.run if expected.get("status") else side.cli.rows
    return run("links", command, link, *flags, *side.admin_flags, **expected)


def mirror(destination, source, *flags, topics="orders.*", **options):
    return links(
        destination, "create", "--from", source.bootstrap, "--topics", topics, "--refresh", "200ms", *flags, **options
    )


def status(side, topic="orders", **options):
    """Returns a topic's row, or with `None` the one about an error of the whole link."""
    return next((row for row in links(side, "status", **options) if row["topic"] == topic), {})


def write(side, value):
    side.cli.run("produce", "orders", value, *side.admin_flags)


def assert_read_only(side):
    side.cli.run("produce", "orders", "rejected", *side.admin_flags, status=1, says="POLICY_VIOLATION")


def wait_for_records(side, *values):
    side.wait(
        f"the records are {values}",
        lambda: side.cli.text("consume", "orders", *side.admin_flags).split() == list(values),
    )
