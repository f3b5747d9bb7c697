"""The version of ddb."""

__version__ = "5.5.0"
