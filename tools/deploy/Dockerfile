# Build from the repository root:  docker build -f tools/deploy/Dockerfile -t clustrio .
#
# By default, the container runs a six-node test cluster. See compose.local.yaml.
# To run a single node:               docker run clustrio clustrio-server --port 6379
# To size a cache to its container:   docker run --memory 512m clustrio clustrio-server \
#                                         --maxmemory auto --maxmemory-policy allkeys-adaptive
# compose.yaml uses `clustrio-node` to start a node of a self-managing cluster.

# The build stage needs a C compiler for the compiled core. The final image doesn't include one.
FROM python:3.14 AS build
# Install the locked dependencies, and only as wheels, because building a source distribution would
# download unlocked build tools. Our own build tools stay out of the final image.
COPY tools/dev/locks /locks
RUN python -m venv /opt/build && python -m venv --without-pip /opt/clustrio \
    && locked="--no-cache-dir --no-compile --require-hashes --no-deps --only-binary :all:" \
    && /opt/build/bin/pip install $locked --requirement /locks/build.txt \
    && pip --python /opt/clustrio install $locked --requirement /locks/all.txt
COPY . /source
# Without an index, the installation fails if the locked packages don't satisfy pyproject.toml.
RUN CLUSTRIO_PURE=0 /opt/build/bin/pip wheel --no-index --no-deps --no-build-isolation \
        --wheel-dir /opt/build/wheel /source \
    && pip --python /opt/clustrio install --no-index --no-compile \
        "$(echo /opt/build/wheel/clustrio-*.whl)[all]"
# Remove numpy's tests, which would add 4 MB to the compressed image.
RUN find /opt/clustrio/lib/*/site-packages/numpy -name tests -prune -exec rm -r {} +
# Precompile the bytecode, or a node on a read-only filesystem would recompile it on every start.
# Use hash-based invalidation, because copying files may change their timestamps.
RUN python -m compileall -q --invalidation-mode unchecked-hash /opt/clustrio/lib

FROM python:3.14-slim
COPY --from=build /opt/clustrio /opt/clustrio
COPY tools/deploy/clustrio-node /opt/clustrio/bin/
ENV PATH=/opt/clustrio/bin:$PATH
# The base image has no bytecode for the standard library. Running the server once compiles the
# modules that it imports.
RUN useradd --create-home --uid 1000 clustrio && clustrio-server --version

# Use a numeric ID, so that Kubernetes can verify runAsNonRoot.
USER 1000
WORKDIR /home/clustrio
EXPOSE 6379 7001-7006 7080

CMD ["clustrio", "up", "--port", "7001", "--bind", "0.0.0.0"]
