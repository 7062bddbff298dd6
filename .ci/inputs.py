"""What each step of the checks depends on.

A step has two scopes. Its *inputs* are everything that can change its result, and decide whether `.ci/run` may skip
it. Its *subject* is the part of the inputs that the step is there to test, and decides whether `.ci/changed` runs it.
The tests of the gateways, for example, have the storage engine among their inputs, because they start a broker. Their
subject is the gateways, which reach that broker only through Kafka's protocol.

A file that no scope names, such as Cargo.lock or these scripts, counts as the subject of every step.
"""

import re
from dataclasses import dataclass
from pathlib import Path

from graph import ROOT_CRATE, CrateGraph, Owner, matches


@dataclass(frozen=True)
class Scope:
    """A set of files."""

    # The crates whose sources are included.
    crates: frozenset[str] = frozenset()
    # The crates whose tests are included.
    tested_crates: frozenset[str] = frozenset()
    patterns: tuple[str, ...] = ()

    def contains(self, file: str, owner: Owner | None) -> bool:
        if owner and owner.crate in (self.tested_crates if owner.is_test else self.crates):
            return True
        return matches(file, self.patterns)


@dataclass(frozen=True)
class Step:
    """A check. Its name is a function of .ci/steps or .ci/full, `crate:PACKAGE` or `suite:PATH`."""

    name: str
    subject: Scope
    # The inputs besides the subject.
    other_inputs: Scope = Scope()


@dataclass(frozen=True)
class Suite:
    """The subject of a directory of tests/system, besides its own code and what that imports."""

    # Names without the prefix `tailwater-`. Their dependencies are included.
    tested: tuple[str, ...] = ()
    # The same, without their dependencies: the broker's parts that implement the suite's feature.
    parts: tuple[str, ...] = ()
    reads: tuple[str, ...] = ()
    is_full_edition: bool = False


# What tests/confined and the harness's module of that name read.
CONFINEMENT = ("packaging/seccomp.json", "packaging/tailwater.service", "tests/system/harness/confined.*")
GATEWAYS = ("mqtt", "amqp", "redis", "grpc", "graphql")
SUITES = {
    "clients": Suite(tested=("node",), reads=("perf/openmessaging/*",)),
    "differential": Suite(
        parts=("server", "wire", "record", "broker", "partition", "metadata", "group", "transaction")
    ),
    "released": Suite(tested=(ROOT_CRATE,), is_full_edition=True),
    "security": Suite(parts=("security", "fair-share", "server", "metadata", "node", "admin")),
    "commands": Suite(tested=("cli",), parts=(ROOT_CRATE, "node", "admin"), reads=("docs/metrics.md", "examples/*")),
    "console": Suite(tested=("console",)),
    "supervision": Suite(tested=("service-host",), parts=(ROOT_CRATE, "admin"), reads=CONFINEMENT),
    "exactly_once": Suite(parts=("transaction", "coordinator", "partition", "broker")),
    "mirroring": Suite(parts=("link", "client", "client-shards")),
    "counts": Suite(parts=("shards", "server", "wire")),
    "cluster": Suite(parts=("cluster", "raft", "partition", "metadata", "broker"), is_full_edition=True),
    "tiered": Suite(parts=("tiered", "cloud", "encryption", "storage"), is_full_edition=True),
    "links": Suite(parts=("link", "client", "client-shards"), is_full_edition=True),
    "queues": Suite(parts=("group", "coordinator", "broker"), is_full_edition=True),
    "services": Suite(tested=("registry", "http"), reads=("examples/*",), is_full_edition=True),
    "gateways": Suite(tested=GATEWAYS, reads=("examples/gateways/*",), is_full_edition=True),
    "edge": Suite(tested=("edge",), reads=("examples/edge/*",), is_full_edition=True),
    "analytics": Suite(tested=("analytics",), reads=("examples/cdc/*", "examples/processing/*"), is_full_edition=True),
    "analytics/test_pipelines_mistakes.py": Suite(reads=("docs/pipelines.md",), is_full_edition=True),
    "readme/test_snippets.py": Suite(parts=("settings",), reads=("docs/*.md",)),
    "deploy": Suite(reads=("packaging/*", ".github/*", "docs/operator.md"), is_full_edition=True),
    "readme": Suite(tested=("cli",), reads=("README.md", "docs/tutorials/*", "docs/SUMMARY.md"), is_full_edition=True),
}
# What all suites use.
HARNESS = ("tests/system/harness/*", "tests/clients/*", "tests/kafka/*")
# The files outside a crate's dependencies that its tests read.
CRATE_READS = {
    ROOT_CRATE: ("docs/reference/*", "packaging/seccomp.json", "tests/seccomp/*", "*/Cargo.toml"),
    "tailwater-node": ("tests/kafka/*",),
    "tailwater-rdkafka": ("tests/kafka/*", "src/tiered/tests/*.txt"),
    "tailwater-loom": ("shards/src/mesh/*",),
}
# The crates whose tests run the binary, and those whose tests are too slow without optimization.
BINARY_TESTS = ("tailwater-rdkafka", "tailwater-soak", "tailwater-torture")
OPTIMIZED_TESTS = ("tailwater-sim", "tailwater-loom")
# The files that only .ci/nightly uses, or nothing.
UNCHECKED = (
    "LICENSE",
    "tests/aarch64",
    "tests/debian-testing",
    "tests/old-release",
    "tests/schemas/*",
    "tests/system/sarama/*",
)


def package(short_name: str) -> str:
    return short_name if short_name == ROOT_CRATE else f"tailwater-{short_name}"


def imported_files(root: Path, suite: str) -> tuple[str, ...]:
    """Returns a pattern for a suite's own files, and the modules of other suites that it imports."""
    system = root / "tests/system"
    own = system / suite
    if not own.exists():
        raise SystemExit(f"error: .ci/inputs.py lists the suite {suite}, which is not in tests/system")
    found = set(own.rglob("*.py")) if own.is_dir() else {own}
    pending = list(found)
    while pending:
        imports = re.findall(r"^\s*from system\.([\w.]+) import (\([^)]*|.*)", pending.pop().read_text(), re.MULTILINE)
        for module, names in imports:
            path = system / module.replace(".", "/")
            candidates = [path, *(path / name for name in re.findall(r"\w+", names))]
            for file in (candidate.with_suffix(".py") for candidate in candidates):
                if file.is_file() and file not in found:
                    found.add(file)
                    pending.append(file)
    return (f"tests/system/{suite}/*", *sorted(str(file.relative_to(root)) for file in found))


def suite_step(root: Path, graph: CrateGraph, name: str, suite: Suite) -> Step:
    crates = graph.closure(map(package, suite.tested), suite.is_full_edition) | set(map(package, suite.parts))
    patterns = suite.reads + imported_files(root, name) + (HARNESS if "/" not in name else ())
    binary = graph.closure([ROOT_CRATE], suite.is_full_edition)
    return Step(f"suite:{name}", Scope(crates, patterns=patterns), Scope(binary, patterns=HARNESS))


def crate_step(graph: CrateGraph, name: str) -> Step:
    crate = graph.crates[name]
    own = frozenset([name])
    linked = graph.closure(own | crate.test_dependencies)
    reads = CRATE_READS.get(name, ())

    if name in BINARY_TESTS:
        return Step(f"crate:{name}", Scope(own, own, reads), Scope(linked | graph.closure([ROOT_CRATE], False)))
    if name == "tailwater-perf":
        return Step(f"crate:{name}", Scope(own, own, reads), Scope(linked))
    return Step(f"crate:{name}", Scope(linked, own, reads))


def path_dependencies(root: Path, graph: CrateGraph, workspace: str) -> Scope:
    """Returns the crates that one of the other workspaces takes from the main one."""
    manifest = (root / workspace / "Cargo.toml").read_text()
    return Scope(graph.closure(re.findall(r"^(tailwater-[\w-]+) = ", manifest, re.MULTILINE)))


def all_steps(root: Path, graph: CrateGraph) -> list[Step]:
    """Returns the steps in the order in which they should run."""
    members = frozenset(graph.crates)
    everything = Scope(patterns=("*",))
    python = Scope(patterns=("*.py", "tests/book/*", "packaging/train", "fuzz/record", "perf/*"))
    manifests = ("*Cargo.toml", "*Cargo.lock")
    simulator = graph.closure(["tailwater-sim", *graph.crates["tailwater-sim"].test_dependencies])
    broker = Scope(graph.closure(["tailwater-node"]))
    optimized = frozenset(OPTIMIZED_TESTS)

    steps = [
        Step("format", Scope(patterns=("*.rs", *python.patterns))),
        Step("locks", Scope(patterns=(*manifests, "*/package*.json", "*.go", "*.mod", "*.sum"))),
        # A script in Python may have any name.
        Step("types", python, everything),
        Step("selection", Scope(patterns=(*manifests, "tests/system/*/__init__.py"))),
        Step("cache", Scope()),
        Step("deny", Scope(patterns=manifests)),
        Step(
            "book",
            Scope(patterns=("*.md", "docs/*", "book.toml", "tests/book/*", "examples/*", "packaging/*")),
            everything,
        ),
        Step("clippy", Scope(members, members)),
        Step(
            "fuzz",
            Scope(patterns=("fuzz/*", "src/tiered/tests/tiered/golden*")),
            path_dependencies(root, graph, "fuzz"),
        ),
    ]
    steps += [crate_step(graph, name) for name in sorted(members - optimized - {"workspace-hack"})]
    steps += [
        Step("histories", Scope(simulator)),
        Step(
            "kcat-roundtrip",
            Scope(broker.crates, patterns=("tests/clients/kcat-roundtrip",)),
            Scope(graph.closure([ROOT_CRATE], False)),
        ),
    ]
    steps += [suite_step(root, graph, name, suite) for name, suite in SUITES.items()]

    # The steps of .ci/full that have builds of their own.
    steps += [
        Step(
            "simulator",
            Scope(optimized, optimized, CRATE_READS["tailwater-loom"]),
            Scope(simulator, patterns=("docs/testing.md",)),
        ),
        Step("long-tests", Scope(), broker),
        Step("engines", Scope(patterns=("shards/src/engine/native/*",)), broker),
        Step("torture", Scope(patterns=("tests/torture/*",)), broker),
        Step("soak", Scope(patterns=("tests/soak/*",)), broker),
        Step(
            "operator",
            Scope(patterns=("operator/*", "packaging/helm/tailwater-operator/*")),
            path_dependencies(root, graph, "operator"),
        ),
    ]
    return steps
