"""A browser for each file of tests."""

from tests.web.conftest import browser as browser
