# Runs a raftkv node, or any other `raftkv` command. Build it from the repository's root:
#
#   scripts/image                  raftkv:dev and raftkv:<version>, with labels
#   docker build -t raftkv:dev .   the same by hand, on any system; ./Dockerfile is a link to this file
#
# It uses no BuildKit features, so that docker-compose 1.29 can build it too.

# --- the files: see scripts/image_build/__init__.py ------------------------------------------------------------------
# This stage is not part of the image, and downloads Debian 13's packages whatever its own release is.
# `docker pull debian:bookworm-slim` prints the latest digest.
ARG BASE=debian:bookworm-slim@sha256:99c0b25c46d0214d5a2091092e7908907dcaecd6a962cde0ac700acee222b6f3
FROM $BASE AS build
RUN apt-get update \
 && DEBIAN_FRONTEND=noninteractive apt-get install -y --no-install-recommends \
    binutils ca-certificates gcc libc6-dev python3-pip

# For proxies that intercept TLS: see cluster/images/build-ca/README.
COPY cluster/images/build-ca /build-ca
RUN cat /etc/ssl/certs/ca-certificates.crt $(find /build-ca -name '*.crt') >/build-ca/bundle.pem
ENV PIP_CERT=/build-ca/bundle.pem SSL_CERT_FILE=/build-ca/bundle.pem

WORKDIR /src
COPY scripts/requirements scripts/requirements
RUN python3 -m pip install --no-input --break-system-packages --require-hashes -r scripts/requirements/image.txt
COPY pyproject.toml README.md LICENSE ./
COPY raftkv raftkv
COPY cluster cluster
COPY scripts/image_build scripts/image_build
COPY scripts/wheel_build scripts/wheel_build
# Set this to --newest for Debian's current packages, or to --debian=testing for Ceph 20 (docs/reference/ceph.md).
ARG PACKAGES=
RUN python3 -m scripts.image_build $PACKAGES --files /image

# --- the image: scripts/image also parses this stage for the container's configuration -------------------------------
FROM scratch
COPY --from=build /image /

# scripts/image sets these.
ARG VERSION=
ARG REVISION=
ARG CREATED=
LABEL org.opencontainers.image.title="raftkv" \
      org.opencontainers.image.description="A durable, linearizable, Raft-replicated key-value store with a plain HTTP API" \
      org.opencontainers.image.licenses="MIT" \
      org.opencontainers.image.version="$VERSION" \
      org.opencontainers.image.revision="$REVISION" \
      org.opencontainers.image.created="$CREATED"

ENV PATH=/usr/local/bin:/usr/sbin:/usr/bin \
    PYTHONDONTWRITEBYTECODE=1 \
    PYTHONUNBUFFERED=1 \
    RAFTKV_DATA_DIR=/var/lib/raftkv \
    RAFTKV_API=0.0.0.0:8400 \
    RAFTKV_RAFT=0.0.0.0:8401 \
    RAFTKV_OPS_LISTEN=0.0.0.0:8402
USER 10001:10001
WORKDIR /var/lib/raftkv
VOLUME /var/lib/raftkv
EXPOSE 8400 8401 8402

# Check liveness, not readiness, so that losing the quorum does not get every node restarted. The compose file
# overrides this with /readyz. The probe itself gives the node 2 s to respond. Docker's timeout is much longer,
# because it includes starting Python, which takes several seconds on a busy host.
HEALTHCHECK --interval=10s --timeout=30s --start-period=30s --retries=3 CMD ["raftkv", "probe", "livez"]
ENTRYPOINT ["tini", "--", "raftkv"]
CMD ["serve"]
