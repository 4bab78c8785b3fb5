# One node. From the root of a checkout:  docker build -f deploy/Dockerfile -t meshd .
# An entry without layers, 2 GB smaller:   docker build -f deploy/Dockerfile --build-arg EXTRAS= -t meshd:entry .
# llama.cpp instead of torch:              docker build -f deploy/Dockerfile --build-arg EXTRAS='[gguf]' -t meshd:gguf .
FROM python:3.15-slim AS build
ARG EXTRAS=[engine]
RUN case "$EXTRAS" in *gguf*) apt-get update && apt-get install -y --no-install-recommends g++ ;; esac
WORKDIR /source
RUN python -m venv /opt/meshd
ENV PATH=/opt/meshd/bin:$PATH PIP_DISABLE_PIP_VERSION_CHECK=1 PIP_NO_CACHE_DIR=1
COPY pyproject.toml setup.py README.md LICENSE constraints.txt ./
COPY meshd meshd
# An image runs on other processors than the one that builds it.
RUN python -m meshd.install.kernels all
# The extra index has torch without CUDA; its versions sort before PyPI's of the same number.
RUN CMAKE_ARGS="-C /source/meshd/install/llama.cmake" \
    pip install --extra-index-url https://download.pytorch.org/whl/cpu -c constraints.txt ".${EXTRAS}"

FROM python:3.15-slim
# llama.cpp links to OpenMP.
RUN apt-get update && apt-get install -y --no-install-recommends libgomp1 && rm -r /var/lib/apt/lists/*
RUN useradd --system --uid 10001 --create-home meshd && install -d -o meshd -g meshd -m 700 /var/lib/meshd
COPY --from=build /opt/meshd /opt/meshd
ENV PATH=/opt/meshd/bin:$PATH MESHD_STATE_DIR=/var/lib/meshd MESHD_LOG_TIME=true
USER meshd
# Identity, models, route statistics: a node whose volume is lost is another node.
VOLUME /var/lib/meshd
EXPOSE 8090/tcp 8091/tcp 8091/udp
# Up, not ready: a node that waits for a neighbour must not be restarted for it.
HEALTHCHECK --interval=10s --timeout=5s --start-period=30s \
    CMD ["python", "-c", "import urllib.request as u; u.urlopen('http://127.0.0.1:8090/healthz', timeout=4)"]
STOPSIGNAL SIGTERM
ENTRYPOINT ["meshd"]
CMD ["start"]
