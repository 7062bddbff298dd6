"""Tests of the binary with real clients and servers. See "System tests" in docs/testing.md."""

from pathlib import Path

TESTS = Path(__file__).resolve().parents[1]
ROOT = TESTS.parent
