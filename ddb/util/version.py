"""The version of ddb."""

__version__ = "5.2.0"
