"""Tracing and monitoring of a running node, for the dashboard and for Prometheus.

Begin with traces.py, which streams the messages and steps of all members; recorder.py records them. health.py keeps the
samples for the page's plots, and prometheus.py is the format of the metrics. events.py holds the recent events
that timeline.py explains.
"""
