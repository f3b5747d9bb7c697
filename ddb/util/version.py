"""The version of ddb."""

__version__ = "5.3.0"
