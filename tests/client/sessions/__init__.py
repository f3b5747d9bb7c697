"""Tests of ddb/client/aio/sessions/."""
