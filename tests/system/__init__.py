"""Tests of the binary with real clients and servers. See "System tests" in docs/testing.md."""
import sys
from pathlib import Path

TESTS = Path(__file__).resolve().parents[1]
# The helpers shared with the client suites import each other as top-level modules.
sys.path.append(str(TESTS / "clients/python"))
