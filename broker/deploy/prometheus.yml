# Scrapes a broker for Prometheus. Series that name a deployment, group or topic need a token, and a token needs TLS:
#   logmill token create prometheus --allow monitor > /etc/prometheus/logmill.token
rule_files: [alerts.yml]
scrape_configs:
  - job_name: logmill
    scheme: https
    tls_config:
      ca_file: /etc/prometheus/logmill-ca.pem
    authorization:
      credentials_file: /etc/prometheus/logmill.token
    static_configs:
      - targets: ["broker.example.com:7461"]
