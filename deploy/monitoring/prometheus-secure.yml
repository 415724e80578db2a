# Prometheus config for a cluster with TLS and users. `alerts.yml` and `dashboard.json` rely on the
# two job names and on the label `cluster`. Put two files next to this one:
#
#   ca.pem          the cluster's CA certificate
#   monitor.token   the output of `catena user add prometheus --role monitor`
#
# Each target must be a host name or address that the process's certificate lists.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  - job_name: catena-node
    scheme: https
    tls_config:
      ca_file: ca.pem
    authorization:
      credentials_file: monitor.token
    static_configs:
      - targets: [host-1:7402, host-2:7402, host-3:7402]
        labels:
          cluster: production

  - job_name: catena-master
    scheme: https
    tls_config:
      ca_file: ca.pem
    authorization:
      credentials_file: monitor.token
    static_configs:
      - targets: [host-1:7502, host-2:7502, host-3:7502]
        labels:
          cluster: production
