"""The version of ddb."""

__version__ = "5.6.0"
