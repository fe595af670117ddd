# Debian's Prometheus, for the compose file's profile `monitoring`.
FROM debian:bookworm-slim
RUN apt-get update \
 && DEBIAN_FRONTEND=noninteractive apt-get install -y --no-install-recommends prometheus tini \
 && rm -rf /var/lib/apt/lists/* /var/log/* \
 && install -d -o prometheus -g prometheus /var/lib/prometheus
USER prometheus
VOLUME /var/lib/prometheus
EXPOSE 9090
HEALTHCHECK --interval=5s --timeout=30s --start-period=30s --retries=3 \
  CMD ["promtool", "query", "instant", "http://127.0.0.1:9090", "vector(1)"]
ENTRYPOINT ["tini", "--", "prometheus", "--config.file=/etc/prometheus/prometheus.yml", \
  "--storage.tsdb.path=/var/lib/prometheus"]
CMD ["--storage.tsdb.retention.time=7d"]
