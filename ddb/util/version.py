"""The version of ddb."""

__version__ = "5.4.0"
