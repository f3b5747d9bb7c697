"""The version of ddb."""

__version__ = "5.1.0"
