"""The wall clock of the product's processes, which continues from the time at which an archive was written.

Retention, transaction timeouts, sessions, tokens and the age of a view's cache therefore never depend on today's date.
"""

import subprocess
import time

from system import TESTS

# Every scenario is written on 2024-01-01, years before any run, so a dependence on the real date shows at once.
START_S = 1_704_067_200
START_MS = START_S * 1000


class Clock:
    """A clock for the processes that have `environment`. Clients keep the real time, so give records a timestamp."""

    def __init__(self, work):
        library, self.file = work / "shifted_clock.so", work / "shift"
        subprocess.run(["cc", "-shared", "-fPIC", "-o", library, TESTS / "system/cluster/shifted_clock.c"], check=True)
        self.environment = {"LD_PRELOAD": str(library), "CLOCK_SHIFT_FILE": str(self.file)}
        self.set(START_S)

    def now_s(self):
        return int(time.time()) + self.shift_s

    def set(self, now_s):
        self.shift_s = now_s - int(time.time())

        # A process that read an empty file would see the real time.
        staged = self.file.with_suffix(".new")
        staged.write_text(str(self.shift_s))
        staged.replace(self.file)
