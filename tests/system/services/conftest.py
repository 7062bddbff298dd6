import pytest

from system.services.stack import Stack


@pytest.fixture(scope="module")
def stack(unstarted_broker):
    """A running `Stack` that the tests of a module share."""
    return Stack(unstarted_broker)
