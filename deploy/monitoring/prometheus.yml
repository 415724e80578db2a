# Prometheus config for a cluster without TLS. `alerts.yml` and `dashboard.json` rely on the two
# job names and on the label `cluster`. For another cluster, add targets with another value.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  - job_name: catena-node
    static_configs:
      - targets: [host-1:7402, host-2:7402, host-3:7402]
        labels:
          cluster: production

  - job_name: catena-master
    static_configs:
      - targets: [host-1:7502, host-2:7502, host-3:7502]
        labels:
          cluster: production
