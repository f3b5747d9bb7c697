"""Tests of ddb/client/aio/locks/."""
