"""Requests that schemathesis generates from the OpenAPI document."""

import subprocess
import sys
from pathlib import Path

import pytest


@pytest.mark.slow
@pytest.mark.timeout(1500)
def test_responses_match_the_openapi_document(stack):
    words = [
        Path(sys.executable).with_name("schemathesis"),
        "--config-file",
        Path(__file__).with_name("schemathesis.toml"),
        "run",
        f"{stack.api}/v1/openapi.json",
    ]
    done = subprocess.run(words, cwd=stack.broker.work, capture_output=True, text=True, timeout=1200, check=False)
    assert done.returncode == 0, done.stdout[-12000:] + done.stderr
