"""A mark for tests that need loopback addresses other than 127.0.0.1.

Linux provides all of 127.0.0.0/8, but macOS provides only 127.0.0.1.
"""

import sys

import pytest

needs_loopback_range = pytest.mark.skipif(sys.platform != "linux", reason="127.0.0.1 is the only IPv4 loopback address")
