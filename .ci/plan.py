"""Decides which checks need to run. `inputs.py` says what each depends on.

plan.py changed [--all] FILE...    prints the steps that the files reach, and explains them on standard error
plan.py digests                    prints each step with a digest of its inputs
plan.py editions                   prints each step that needs the full edition
"""

import argparse
import hashlib
import os
import platform
import subprocess
import sys
import textwrap
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path

from graph import CrateGraph, matches
from inputs import SUITES, UNCHECKED, all_steps

# What the tools write into a checkout.
GENERATED = {".git", "target", "__pycache__", ".pytest_cache", "mermaid.min.js"}
# The steps that check a kind of file wherever it is, and so say nothing about what else uses the file.
GENERIC_STEPS = {"format", "locks", "types", "selection", "deny"}
FILES_SHOWN_MAX = 2
LINE_WIDTH = 100


@dataclass
class Selection:
    """The steps that some files reach, each with those files."""

    chosen: dict[str, list[str]] = field(default_factory=dict)
    # The steps that have such a file among their inputs, but none in their subject.
    indirect: dict[str, list[str]] = field(default_factory=dict)
    unplaced: list[str] = field(default_factory=list)


class Planner:
    """The steps of the checkout in a directory."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.graph = CrateGraph(root)
        self.steps = all_steps(root, self.graph)

    def select(self, files: Iterable[str]) -> Selection:
        subjects: dict[str, list[str]] = defaultdict(list)
        inputs: dict[str, list[str]] = defaultdict(list)
        selection = Selection()
        for file in files:
            owner = self.graph.owner(file)
            names = {step.name for step in self.steps if step.subject.contains(file, owner)}
            if names <= GENERIC_STEPS and not matches(file, UNCHECKED):
                selection.unplaced.append(file)
                names = {step.name for step in self.steps}

            for step in self.steps:
                if step.name in names:
                    subjects[step.name].append(file)
                elif step.other_inputs.contains(file, owner):
                    inputs[step.name].append(file)

        for step in self.steps:
            if step.name in subjects:
                selection.chosen[step.name] = subjects[step.name]
            elif step.name in inputs:
                selection.indirect[step.name] = inputs[step.name]
        return selection

    def files(self) -> list[str]:
        found = []
        for directory, subdirectories, names in os.walk(self.root):
            subdirectories[:] = set(subdirectories) - GENERATED
            found += [str(Path(directory, name).relative_to(self.root)) for name in set(names) - GENERATED]
        return sorted(found)

    def digests(self) -> dict[str, str]:
        """Returns a digest for each step, which changes with its inputs, the toolchain and the kernel."""
        machine = (
            subprocess.check_output(["rustc", "-vV"], cwd=self.root) + f"{sys.version} {platform.release()}".encode()
        )
        files = self.files()
        entries = {}
        for file in files:
            path = self.root / file
            contents = os.fsencode(path.readlink()) if path.is_symlink() else path.read_bytes()
            entries[file] = os.fsencode(f"{file} {os.access(path, os.X_OK)} {hashlib.sha256(contents).hexdigest()}\n")

        inputs: dict[str, list[bytes]] = {step.name: [machine] for step in self.steps}
        for file in files:
            reached = self.select([file])
            for name in reached.chosen | reached.indirect:
                inputs[name].append(entries[file])
        return {name: hashlib.sha256(b"".join(parts)).hexdigest() for name, parts in inputs.items()}

    def full_edition_steps(self) -> list[str]:
        crates = [f"crate:{crate.name}" for crate in self.graph.crates.values() if not crate.is_default]
        return crates + [f"suite:{name}" for name, suite in SUITES.items() if suite.is_full_edition]


def explain(heading: str, steps: dict[str, list[str]]) -> None:
    """Prints steps, grouped by the files that reach them."""
    groups: dict[tuple[str, ...], list[str]] = defaultdict(list)
    for name, files in steps.items():
        groups[tuple(files)].append(name)

    if groups:
        print(heading, file=sys.stderr)
    for reasons, names in groups.items():
        rest = f" and {len(reasons) - FILES_SHOWN_MAX} more" if len(reasons) > FILES_SHOWN_MAX else ""
        print(f"  because of {', '.join(reasons[:FILES_SHOWN_MAX])}{rest}:", file=sys.stderr)
        listing = textwrap.fill(" ".join(names), LINE_WIDTH, break_on_hyphens=False)
        print(textwrap.indent(listing, "    "), file=sys.stderr)


def print_changed(planner: Planner, files: list[str], includes_indirect: bool) -> None:
    selection = planner.select(files)
    if selection.unplaced:
        print("A file that belongs to no step in particular selects all of them.", file=sys.stderr)
        selection.chosen = dict.fromkeys(selection.chosen, selection.unplaced)

    if includes_indirect:
        selection.chosen |= selection.indirect
        selection.indirect = {}
    explain("Selected:", selection.chosen)
    explain("Reached only indirectly, and left to --all:", selection.indirect)

    for name in selection.chosen:
        # A single file of a suite need not run again.
        if "/" not in name or name.partition("/")[0] not in selection.chosen:
            print(name)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("command", choices=["changed", "digests", "editions"])
    parser.add_argument("--all", action="store_true")
    parser.add_argument("files", nargs="*")
    arguments = parser.parse_intermixed_args()

    planner = Planner(Path(__file__).resolve().parents[1])
    if arguments.command == "changed":
        print_changed(planner, arguments.files, arguments.all)
    elif arguments.command == "digests":
        for name, digest in planner.digests().items():
            print(name, digest)
    else:
        print("\n".join(planner.full_edition_steps()))


if __name__ == "__main__":
    main()
