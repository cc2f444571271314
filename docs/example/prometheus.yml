global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [alerts.yml]

scrape_configs:
  - job_name: mesh
    static_configs:
      # Every node, at its `metrics-addr`.
      - targets: ["192.0.2.1:9323", "192.0.2.2:9323"]
