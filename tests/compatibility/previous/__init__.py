"""The previous release's own tests of the client and the command line, run against today's code."""
