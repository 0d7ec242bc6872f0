# Build from the root of the repository: docker build -f deploy/Dockerfile -t quorumlog .
ARG BASE=python:3.13-slim

FROM ${BASE} AS build
ARG EXTRAS=dns,kafka,object-storage,zstd
RUN apt-get update && apt-get install --yes --no-install-recommends gcc libc6-dev
COPY . /source
# pip also succeeds if it cannot compile the loops, so the last command checks that.
RUN python -m venv /opt/quorumlog \
    && /opt/quorumlog/bin/pip install --no-cache-dir "/source[${EXTRAS}]" \
    && /opt/quorumlog/bin/quorumlog --version | grep -x 'loops: compiled'

FROM ${BASE}
COPY --from=build /opt/quorumlog /opt/quorumlog
# Any user can create the data directory in a new volume, for `docker run --user`.
RUN useradd --uid 10001 --user-group --no-create-home --shell /usr/sbin/nologin quorumlog \
    && install -d -o quorumlog -g quorumlog -m 1777 /var/lib/quorumlog
ENV PATH=/opt/quorumlog/bin:$PATH
# Below the volume, because a restore needs a directory without lost+found.
ENV QUORUMLOG_DATA_DIR=/var/lib/quorumlog/data
# Numbers, because Kubernetes cannot check runAsNonRoot for a name.
USER 10001:10001
VOLUME /var/lib/quorumlog
# gRPC, streams, HTTP, gossip, Kafka
EXPOSE 7400 7401 7480 7946 7946/udp 9092
ENTRYPOINT ["quorumlog"]
# One node, for clients on the host. These are no variables, which would override a configuration file.
CMD ["serve", "--listen", "0.0.0.0:7400", "--advertise", "127.0.0.1:7400", "--stream-port", "7401"]
