# A Ceph with one monitor and one OSD in one container, for docker-compose.cluster.yml. It is for development
# only. scripts/ceph-dev.sh does the setup. Debian 13 has Ceph 18, which upgrades a volume of Ceph 16 when it
# starts. Ceph can't skip more than one release, so a newer image would need an intermediate step for those.
FROM debian:trixie-slim
RUN apt-get update \
 && DEBIAN_FRONTEND=noninteractive apt-get install -y --no-install-recommends ceph-mon ceph-osd tini \
 && rm -rf /var/lib/apt/lists/* /var/log/*

# Use raftkv's uid, so that nodes can read the files in the client volume.
RUN useradd --system --uid 10001 --user-group --no-create-home --home-dir /var/lib/raftkv-ceph \
      --shell /usr/sbin/nologin raftkv \
 && install -d -o 10001 -g 10001 -m 0700 /var/lib/raftkv-ceph /run/ceph-client
COPY scripts/ceph-dev.sh cluster/images/ceph/run /usr/local/bin/

ENV CEPH_DIR=/var/lib/raftkv-ceph/state
USER 10001:10001
VOLUME /var/lib/raftkv-ceph
HEALTHCHECK --interval=5s --timeout=30s --start-period=90s --retries=3 CMD ["ceph-dev.sh", "status"]
ENTRYPOINT ["tini", "--", "/usr/local/bin/run"]
