"""The crates of the workspace, and which files belong to each."""

import json
import subprocess
from collections.abc import Iterable
from dataclasses import dataclass
from fnmatch import fnmatchcase
from pathlib import Path

ROOT_CRATE = "tailwater"
# The root crate's directory contains all others, so its files are listed.
ROOT_SOURCES = ("src/main.rs", "src/lib.rs", "src/binary/*", "src/embedded/*")
ROOT_TESTS = ("tests/binary/*", "tests/embedded/*", "tests/host_limits.rs", "tests/workspace.rs", "examples/*.rs")
# The directories of a crate that its dependents do not compile.
TEST_DIRECTORIES = ("tests", "benches", "examples")


@dataclass(frozen=True)
class Crate:
    """A member of the workspace. Its dependencies are other members."""

    name: str
    directory: str
    is_default: bool
    dependencies: frozenset[str]
    optional_dependencies: frozenset[str]
    test_dependencies: frozenset[str]


@dataclass(frozen=True)
class Owner:
    """The crate of a file, and whether only that crate's tests use the file."""

    crate: str
    is_test: bool


class CrateGraph:
    """The members of the workspace in a directory, as Cargo reports them."""

    def __init__(self, root: Path) -> None:
        command = ["cargo", "metadata", "--no-deps", "--format-version=1"]
        metadata = json.loads(subprocess.check_output(command, cwd=root))

        self.crates: dict[str, Crate] = {}
        for package in metadata["packages"]:
            members = [member for member in package["dependencies"] if "path" in member]
            linked = [member for member in members if member["kind"] != "dev"]
            self.crates[package["name"]] = Crate(
                name=package["name"],
                directory=str(Path(package["manifest_path"]).parent.relative_to(metadata["workspace_root"])),
                is_default=package["id"] in metadata["workspace_default_members"],
                dependencies=frozenset(member["name"] for member in linked if not member["optional"]),
                optional_dependencies=frozenset(member["name"] for member in linked if member["optional"]),
                test_dependencies=frozenset(member["name"] for member in members if member["kind"] == "dev"),
            )

    def closure(self, names: Iterable[str], is_full_edition: bool = True) -> frozenset[str]:
        """Returns crates together with all that they link in an edition."""
        found: set[str] = set()
        pending = list(names)
        # Other crates use the root as a library, without the commands and the services.
        has_binary = ROOT_CRATE in pending
        while pending:
            crate = self.crates[pending.pop()]
            if crate.name in found:
                continue
            found.add(crate.name)

            pending += crate.dependencies
            if crate.name == ROOT_CRATE and not has_binary:
                continue
            for name in crate.optional_dependencies:
                if is_full_edition or self.crates[name].is_default:
                    pending.append(name)
        return frozenset(found)

    def owner(self, file: str) -> Owner | None:
        """Returns the innermost crate that contains a file, which is relative to the workspace."""
        if matches(file, ROOT_SOURCES + ROOT_TESTS):
            return Owner(ROOT_CRATE, is_test=matches(file, ROOT_TESTS))

        containing = [crate for crate in self.crates.values() if file.startswith(f"{crate.directory}/")]
        if not containing:
            return None
        innermost = max(containing, key=lambda crate: len(crate.directory))
        first_part = Path(file).relative_to(innermost.directory).parts[0]
        return Owner(innermost.name, is_test=first_part in TEST_DIRECTORIES)


def matches(file: str, patterns: Iterable[str]) -> bool:
    """Returns whether a path matches a shell pattern, in which `*` also matches slashes."""
    return any(fnmatchcase(file, pattern) for pattern in patterns)
