"""Programs that other people wrote for Consul, run against `ddb consul`. Only `bin/test -e programs` runs these."""
