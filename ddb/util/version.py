"""The version of ddb."""

__version__ = "5.8.0"
