"""Finding out that the cluster is down. outage_survey.py asks the nodes, and outage_monitor.py decides when."""
