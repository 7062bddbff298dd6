"""The upstream broker of a cluster that is an edge site."""

from system.deploy.containers import SMALL_DISK
from system.harness import network
from system.harness.cli import BINARY
from system.harness.foreground import Foreground
from system.harness.tools import run


def enroll_site(work):
    """Starts an upstream broker. Returns a function that runs commands on it, and the site's credentials."""
    flags = [
        "--secure",
        "--shards=1",
        "--memory=128MiB",
        f"--data-dir={work}/hub",
        f"--listen={network.address(network.BRIDGE)}:9092",
    ]
    Foreground(work / "hub.log", ["serve", *flags], environment=SMALL_DISK).shown(r"(client\.properties)")

    def hub(*words, **options):
        return run(BINARY, *words, "-F", work / "hub/secure/client.properties", **options)

    hub(
        "fleet",
        "enroll",
        "site",
        "--file",
        "-",
        cwd=work,
        input="{topics: {messages: {}}, edge: {forward: {messages: {}}}}",
    )
    return hub, (work / "site.properties").read_bytes()
