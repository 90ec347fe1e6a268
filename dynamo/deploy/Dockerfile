# A dynamo node or gateway. See docs/operating/containers.md. Build it from the root of a clone:
#
#     docker build -f dynamo/deploy/Dockerfile -t dynamo:local .

# The first stage installs the package. Only its virtual environment reaches the image.
FROM python:3.14-slim AS build
WORKDIR /src
COPY pyproject.toml setup.cfg README.md ./
COPY dynamo dynamo
RUN python -m venv /opt/dynamo && /opt/dynamo/bin/pip install --no-cache-dir ".[metrics,web]"

FROM python:3.14-slim
RUN groupadd --gid 10001 dynamo \
    && useradd --no-log-init --uid 10001 --gid 10001 --home-dir /var/lib/dynamo dynamo \
    && install -d -o 10001 -g 10001 -m 700 \
        /var/lib/dynamo /var/lib/dynamo-backups /backups /etc/dynamo /etc/dynamo-gateway
COPY --from=build /opt/dynamo /opt/dynamo
ENV PATH=/opt/dynamo/bin:$PATH
# Fail the build unless the package loads.
RUN dynamo version
# A subdirectory of the volume, because `dynamo restore` replaces it by renaming.
ENV DYNAMO_NODE_DATA_DIR=/var/lib/dynamo/data
ENV DYNAMO_NODE_METRICS=127.0.0.1:7201
ENV DYNAMO_NODE_DRAIN_MS=8000
USER 10001:10001
WORKDIR /var/lib/dynamo
EXPOSE 7001 7101 7201
# The check ignores proxy settings, which Docker copies from its client into containers.
HEALTHCHECK --interval=10s --timeout=5s --start-period=60s \
    CMD ["python", "-c", "import urllib.request as r; \
    r.build_opener(r.ProxyHandler({})).open('http://127.0.0.1:7201/healthz')"]
CMD ["dynamo", "node", "start"]
