"""The polling helper that all these tests use to wait for a condition."""

import time


def wait_until(what, condition, seconds=60, pause_max_s=0.05):
    """Polls `condition` until it returns a truthy value, and returns that value."""
    until, pause = time.monotonic() + seconds, 0.001
    while not (result := condition()):
        if time.monotonic() > until:
            raise TimeoutError(f"timed out after {seconds} s waiting until {what}")
        time.sleep(pause)
        pause = min(2 * pause, pause_max_s)
    return result
