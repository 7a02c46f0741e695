# Build it in the repository's root:  docker build -f tools/deploy/Dockerfile -t clustrio .
#
# Without arguments the container runs a cluster of six nodes for tests: see compose.local.yaml.
# With arguments it is one node:      docker run clustrio clustrio-server --port 6379
# A cache that fills its container:   docker run --memory 512m clustrio clustrio-server \
#                                         --maxmemory auto --maxmemory-policy allkeys-adaptive
# compose.yaml and the Helm chart start `clustrio-node`, one node of a cluster that runs itself.

# This image has a C compiler, for the compiled core; the one that is kept does not need it.
FROM python:3.13 AS build
COPY . /source
RUN python -m venv --without-pip /opt/clustrio \
    && CLUSTRIO_PURE=0 pip --python /opt/clustrio install --no-cache-dir --no-compile "/source[all]"
# The tests of numpy would add 4 MB, compressed.
RUN find /opt/clustrio/lib/*/site-packages/numpy -name tests -prune -exec rm -r {} +
# A node that cannot write would compile at each start. Copies may lose the times of files: use hashes.
RUN python -m compileall -q --invalidation-mode unchecked-hash /opt/clustrio/lib

FROM python:3.13-slim
COPY --from=build /opt/clustrio /opt/clustrio
COPY tools/deploy/clustrio-node /opt/clustrio/bin/
ENV PATH=/opt/clustrio/bin:$PATH
# The base image has no bytecode for the standard library; this adds what a node needs.
RUN useradd --create-home --uid 1000 clustrio && clustrio-server --version

# A number, so that Kubernetes can tell that it is not root.
USER 1000
WORKDIR /home/clustrio
EXPOSE 6379 7001-7006 7080

CMD ["clustrio", "up", "--port", "7001", "--bind", "0.0.0.0"]
