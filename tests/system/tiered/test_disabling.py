"""Tests that the commands ask before they turn tiering off, which deletes the records in the bucket."""

import json

import pytest


@pytest.mark.parametrize("store", ["file"], indirect=True)
def test_turning_tiering_off_needs_a_confirmation(deployment):
    deployment.start_standalone()
    deployment.create("events", 1, {"remote.storage.enable": "true"})
    cli, deletes = deployment.cli, "deletes the records in the bucket"
    allowed = {"remote.log.delete.on.disable": "true"}

    for configs, flags in (({**allowed, "remote.storage.enable": "false"}, []), (allowed, ["--prune"])):
        file = json.dumps({"topics": {"events": {"configs": configs}}}).encode()
        cli.run("apply", "-f", "-", *flags, stdin=file, status=1, says=f"{deletes}.*--allow-destructive")

    off = ["topics", "alter", "events", "-c", "remote.storage.enable=false", "-c", "remote.log.delete.on.disable=true"]
    cli.run(*off, status=1, says=f"{deletes}.*--execute")
    cli.run("topics", "alter", "events", "-c", "deletion.protection=true")
    cli.run(*off, "-y", status=1, says="is protected")
    cli.run(*off, "-c", "deletion.protection=false", "-y")
