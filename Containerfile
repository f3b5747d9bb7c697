# Two images from one file; both hold Python's standard library and this package, and nothing else.
# docs/containers.md shows how to build and run them.

FROM python:3.15-slim AS base
WORKDIR /srv
COPY ddb ddb
ENV PYTHONUNBUFFERED=1 PYTHONPATH=/srv PYTHONSAFEPATH=1
# The user ddb can't write bytecode, and the base image has none. Without it, each command would compile its modules.
RUN python -m compileall -q ddb && python -c "import ddb.node, ddb.registry, ddb.tools.cli.main, ddb.tools.cli.keys.data"
RUN useradd --system ddb && mkdir /data && chown ddb /data
USER ddb
VOLUME /data
# Commands such as `ddb user add` write to the current directory.
WORKDIR /data

FROM base AS registry
EXPOSE 8080
ENTRYPOINT ["python", "-m", "ddb.registry", "--host", "0.0.0.0", "--port", "8080", "--data-dir", "/data"]

FROM base AS node
EXPOSE 8050
ENTRYPOINT ["python", "-m", "ddb.node", "--host", "0.0.0.0", "--port", "8050", "--data-dir", "/data"]
