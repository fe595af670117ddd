# Prometheus for the "monitoring" profile of docker-compose.cluster.yml. For other nodes, replace the targets
# with their --ops-listen addresses, or their API addresses if those serve plain HTTP.
global:
  scrape_interval: 5s
  evaluation_interval: 5s

rule_files:
  - alerts.yml

scrape_configs:
  - job_name: raftkv
    static_configs:
      - targets: ["n1:8402", "n2:8402", "n3:8402"]
