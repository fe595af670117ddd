# A three-node cluster on this machine, for evaluation and development. See docs/deploy/docker.md.
#
#   docker compose -f docker-compose.cluster.yml up -d --wait      (docker-compose 1.29: without --wait)
#
# The nodes listen on http://127.0.0.1:8400, :8410 and :8420. Any node accepts any request.
#
# Optional profiles, which can be combined:
#   --profile ceph          a Ceph cluster with one monitor and one OSD. To use it as the backup store, set
#                           RAFTKV_SNAPSHOTS=rados://raftkv/cluster in the environment, or in .env.
#                           To also offload large and cold values, set RAFTKV_VALUES_IN_STORE=true.
#                           To restore from it if all nodes lose their volumes, set RAFTKV_AUTO_RESTORE=true.
#                           To end the backups, set RAFTKV_SNAPSHOTS=none.
#   --profile monitoring    Prometheus at http://127.0.0.1:9090, Grafana at http://127.0.0.1:3000
#
# To require tokens, set RAFTKV_BOOTSTRAP_TOKEN. Only RAFTKV_AUTH=off opens the cluster again.
#
# Compose reads these variables from the environment, or from .env next to this file: RAFTKV_IMAGE, RAFTKV_SNAPSHOTS,
# RAFTKV_VALUES_IN_STORE, RAFTKV_AUTO_RESTORE, RAFTKV_PORT_N1, _N2, _N3, PROMETHEUS_PORT, GRAFANA_PORT.
#
# `version` and `name` are omitted so that both docker-compose 1.29 and docker compose 2 accept this file.

x-node: &node
  image: ${RAFTKV_IMAGE:-raftkv:dev}
  # The first node to start generates the cluster secret in a shared volume. Only one `ln` can succeed, and
  # the `sync` before it ensures that a crash never leaves an empty secret.
  entrypoint:
    - tini
    - --
    - sh
    - -euc
    - |
      secret=/run/raftkv/secret
      if [ ! -s $$secret ]; then
          umask 077
          od -A n -t x1 -N 32 /dev/urandom | tr -d ' \n' >$$secret.$$RAFTKV_NAME
          sync $$secret.$$RAFTKV_NAME
          ln $$secret.$$RAFTKV_NAME $$secret 2>/dev/null || test -s $$secret
          rm $$secret.$$RAFTKV_NAME
      fi
      case $${1:--} in -*) ;; *) exec raftkv "$$@" ;; esac  # as in `docker compose run n1 status`
      exec raftkv serve "$$@"
    - serve
  # Check readiness, so that `up --wait` and `depends_on` wait until the cluster accepts writes.
  healthcheck:
    test: ["CMD", "raftkv", "probe", "readyz"]
    interval: 5s
    timeout: 30s  # includes starting the probe, which is slow on a busy host
    retries: 3
    start_period: 60s
  restart: unless-stopped
  stop_grace_period: 15s  # a node exits within 10 s of SIGTERM
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  logging: &logging
    driver: json-file
    options: {max-size: 10m, max-file: "3"}

x-environment: &environment
  RAFTKV_MEMBER: >-
    n1=n1:8401,http://n1:8400
    n2=n2:8401,http://n2:8400
    n3=n3:8401,http://n3:8400
  # A client on the host can't reach the URLs above, so it is redirected to these.
  RAFTKV_PUBLISHED_URLS: >-
    n1=http://127.0.0.1:${RAFTKV_PORT_N1:-8400},
    n2=http://127.0.0.1:${RAFTKV_PORT_N2:-8410},
    n3=http://127.0.0.1:${RAFTKV_PORT_N3:-8420}
  RAFTKV_ENDPOINTS: http://n1:8400,http://n2:8400,http://n3:8400  # for `raftkv` commands in the containers
  RAFTKV_SECRET_FILE: /run/raftkv/secret
  # The ports are published only on loopback, so the cluster is open until it has a token.
  RAFTKV_AUTH: ${RAFTKV_AUTH:-auto}
  RAFTKV_BOOTSTRAP_TOKEN: ${RAFTKV_BOOTSTRAP_TOKEN:-}
  RAFTKV_SNAPSHOTS: ${RAFTKV_SNAPSHOTS:-}
  RAFTKV_VALUES_IN_STORE: ${RAFTKV_VALUES_IN_STORE:-}
  RAFTKV_AUTO_RESTORE: ${RAFTKV_AUTO_RESTORE:-}
  RAFTKV_CEPH_CONF: /run/ceph-client/ceph.conf
  RAFTKV_CEPH_KEYRING: /run/ceph-client/keyring

services:
  n1:
    <<: *node
    # Only this service builds or pulls the image, because parallel builds of one tag collide.
    build:
      context: .
      dockerfile: cluster/Dockerfile
    environment: {<<: *environment, RAFTKV_NAME: n1}
    ports: ["127.0.0.1:${RAFTKV_PORT_N1:-8400}:8400"]
    volumes: ["n1:/var/lib/raftkv", "secret:/run/raftkv", "ceph-client:/run/ceph-client:ro"]

  n2:
    <<: *node
    pull_policy: never
    environment: {<<: *environment, RAFTKV_NAME: n2}
    ports: ["127.0.0.1:${RAFTKV_PORT_N2:-8410}:8400"]
    volumes: ["n2:/var/lib/raftkv", "secret:/run/raftkv", "ceph-client:/run/ceph-client:ro"]

  n3:
    <<: *node
    pull_policy: never
    environment: {<<: *environment, RAFTKV_NAME: n3}
    ports: ["127.0.0.1:${RAFTKV_PORT_N3:-8420}:8400"]
    volumes: ["n3:/var/lib/raftkv", "secret:/run/raftkv", "ceph-client:/run/ceph-client:ro"]

  # Creates the pool, user and keyring on first start. Empty nodes wait for Ceph, to check that it has no backup. Nodes
  # with data do not, because an unavailable backup store does not block writes.
  ceph:
    profiles: [ceph]
    image: ${RAFTKV_CEPH_IMAGE:-raftkv-ceph:dev}
    build:
      context: .
      dockerfile: cluster/images/ceph/Dockerfile
    volumes: ["ceph:/var/lib/raftkv-ceph", "ceph-client:/run/ceph-client"]
    restart: unless-stopped
    stop_grace_period: 60s
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    logging: *logging

  prometheus:
    profiles: [monitoring]
    image: ${RAFTKV_PROMETHEUS_IMAGE:-raftkv-prometheus:dev}
    build: cluster/images/prometheus
    ports: ["127.0.0.1:${PROMETHEUS_PORT:-9090}:9090"]
    volumes:
      - ./cluster/monitoring/prometheus.yml:/etc/prometheus/prometheus.yml:ro
      - ./cluster/monitoring/alerts.yml:/etc/prometheus/alerts.yml:ro
      - prometheus:/var/lib/prometheus
    restart: unless-stopped
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    logging: *logging

  grafana:
    profiles: [monitoring]
    image: grafana/grafana:11.6.0
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"  # read-only, and the port is bound to loopback
      GF_AUTH_ANONYMOUS_ORG_ROLE: Viewer
      GF_ANALYTICS_REPORTING_ENABLED: "false"
      GF_ANALYTICS_CHECK_FOR_UPDATES: "false"
    ports: ["127.0.0.1:${GRAFANA_PORT:-3000}:3000"]
    volumes:
      - ./cluster/monitoring/grafana/provisioning:/etc/grafana/provisioning:ro
      - ./cluster/monitoring/dashboard.json:/var/lib/grafana/dashboards/raftkv.json:ro
      - grafana:/var/lib/grafana
    restart: unless-stopped
    logging: *logging

volumes:
  n1: {}
  n2: {}
  n3: {}
  secret: {}
  ceph: {}
  ceph-client: {}
  prometheus: {}
  grafana: {}
