import contextlib
import os
from pathlib import Path

import pytest

from system.released.release import Release

HERE = Path(__file__).parent
# The release whose binary is under test, and whose missing files are written. `make` sets the variable.
RECORDED = os.environ.get("RECORD_RELEASE")


@pytest.fixture(params=[RECORDED] if RECORDED else sorted(path.name for path in HERE.glob("[0-9]*/")))
def release(request, namespace_work):
    """Each `Release` that has a directory here. The test runs in its own process and namespaces."""
    with contextlib.closing(Release(HERE / request.param, namespace_work, bool(RECORDED))) as release:
        yield release
