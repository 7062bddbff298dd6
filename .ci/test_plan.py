"""Tests the selection against this workspace."""

import re
import unittest
from pathlib import Path
from unittest import mock

from inputs import SUITES, UNCHECKED
from plan import Planner

ROOT = Path(__file__).resolve().parents[1]
PLANNER = Planner(ROOT)


def chosen(file):
    return set(PLANNER.select([file]).chosen)


def reached(file):
    selection = PLANNER.select([file])
    return set(selection.chosen | selection.indirect)


class SelectionTest(unittest.TestCase):
    def test_storage_selects_its_dependents_but_no_service(self):
        steps = chosen("src/storage/src/lib.rs")
        self.assertLessEqual({"crate:tailwater-storage", "crate:tailwater-server", "crate:tailwater"}, steps)
        self.assertLessEqual({"clippy", "histories", "suite:clients", "suite:released"}, steps)
        self.assertFalse({"crate:tailwater-cli", "crate:tailwater-mqtt", "suite:gateways"} & steps)
        self.assertIn("suite:gateways", reached("src/storage/src/lib.rs"))

    def test_gateway_reaches_nothing_of_the_broker_or_of_the_default_edition(self):
        file = "src/services/gateways/mqtt/src/lib.rs"
        self.assertLessEqual({"crate:tailwater-mqtt", "suite:gateways", "clippy"}, chosen(file))
        self.assertFalse({"crate:tailwater-storage", "crate:tailwater-c", "histories", "suite:clients"} & reached(file))

    def test_base_of_the_services_selects_both_editions(self):
        expected = {"crate:tailwater-http", "crate:tailwater-sql", "suite:console", "suite:analytics"}
        self.assertLessEqual(expected, chosen("src/services/base/src/lib.rs"))

    def test_page_selects_the_book_and_the_tests_that_read_it(self):
        self.assertEqual(reached("docs/tuning.md"), {"types", "book", "suite:readme/test_snippets.py"})
        self.assertIn("suite:commands", chosen("docs/metrics.md"))

    def test_tests_of_a_crate_do_not_select_its_dependents(self):
        self.assertEqual(chosen("src/storage/tests/storage/main.rs"), {"format", "clippy", "crate:tailwater-storage"})

    def test_python_module_selects_the_suites_that_import_it(self):
        self.assertLessEqual({"suite:links", "suite:cluster"}, chosen("tests/system/links/commands.py"))

    def test_unknown_file_selects_everything(self):
        for file in ("Cargo.lock", "new/thing.rs", "tests/system/new/test_it.py", "tests/system/conftest.py"):
            self.assertEqual(chosen(file), {step.name for step in PLANNER.steps}, file)

    def test_every_suite_has_a_subject(self):
        for package in (ROOT / "tests/system").glob("*/__init__.py"):
            name = package.parent.name
            self.assertTrue(name in SUITES or name == "harness" or f"tests/system/{name}/*" in UNCHECKED, name)

    def test_file_that_a_crate_includes_reaches_its_tests(self):
        for file in PLANNER.files():
            owner = PLANNER.graph.owner(file)
            if not file.endswith(".rs"):
                continue
            if owner is None:
                step = {"fuzz": "fuzz", "operator": "operator"}.get(file.partition("/")[0], "format")
            else:
                step = "simulator" if owner.crate in ("tailwater-sim", "tailwater-loom") else f"crate:{owner.crate}"
            source = ROOT / file
            for path in re.findall(r'(?:include_\w+!\(\s*|#\[path = )"(\.\./[^"]+)"', source.read_text()):
                included = str((source.parent / path).resolve().relative_to(ROOT))
                self.assertIn(step, reached(included), f"{file} includes {included}")

    def test_digests_change_with_the_inputs_only(self):
        before = PLANNER.digests()
        edited = ROOT / "src/services/gateways/mqtt/src/lib.rs"
        read_bytes = Path.read_bytes
        with mock.patch.object(Path, "read_bytes", lambda path: read_bytes(path) + b"\n" * (path == edited)):
            after = PLANNER.digests()
        changed = {name for name in before if before[name] != after[name]}
        self.assertEqual(changed, reached(str(edited.relative_to(ROOT))))
