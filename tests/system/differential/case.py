"""A differential test case: one request, and an optional corruption of its encoded body."""


class Case:
    def __init__(self, name, value, corrupt=None, versions=None, good=False, timeout_s=10, retry=False, after=None):
        self.timeout_s = timeout_s  # seconds to wait for the response
        self.name, self.value, self.corrupt, self.good = name, value, corrupt, good
        self.versions = versions or (0, 99)
        self.retry = retry  # retry on CONCURRENT_TRANSACTIONS, as clients do
        self.after = after  # function of (version, broker) that returns extra state to compare


def good(name, value, **more):
    return Case(name, value, good=True, **more)
