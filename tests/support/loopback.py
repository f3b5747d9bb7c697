"""A mark for tests that need loopback addresses besides 127.0.0.1. Linux has all of 127/8, and macOS only that one."""

import sys

import pytest

needs_loopback_range = pytest.mark.skipif(sys.platform != "linux", reason="127.0.0.1 is the only IPv4 loopback address")
