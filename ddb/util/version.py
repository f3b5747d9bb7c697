"""The version of ddb."""

__version__ = "5.7.0"
