"""A parser for the Prometheus text format."""

import re
import urllib.request


class Scrape:
    """One response of /metrics."""

    def __init__(self, admin):
        with urllib.request.urlopen(f"http://{admin}/metrics", timeout=30) as response:
            self.text = response.read().decode()
        self.samples = []
        # Each metric's type, and its label names if it has a sample.
        self.metrics = {}
        for line in self.text.splitlines():
            if line.startswith("# TYPE "):
                name, kind = line.split()[2:]
                family = name + {"counter": "_total", "info": "_info"}.get(kind, "")
                self.metrics[family] = (kind, None)
            elif not line.startswith("#"):
                name, labels, value = re.fullmatch(r"(\w+)(?:\{(.*)\})? (\S+)", line).groups()
                labels = dict(re.findall(r'(\w+)="((?:[^"\\]|\\.)*)"', labels or ""))
                self.samples.append((name.removeprefix("tailwater_"), labels, float(value)))
                self.metrics[family] = (kind, sorted(labels.keys() - {"le"}))

    def values(self, name, **labels):
        return [value for found, has, value in self.samples if found == name and labels.items() <= has.items()]
