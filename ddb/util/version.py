"""The version of ddb."""

__version__ = "5.9.0"
