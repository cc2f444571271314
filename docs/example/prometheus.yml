global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [alerts.yml]

scrape_configs:
  - job_name: mesh
    # Every node of the swarm, at the port of its `metrics-addr`.
    dockerswarm_sd_configs:
      - {host: "unix:///run/mesh/docker.sock", role: nodes, port: 9323}
    relabel_configs:
      - {source_labels: [__meta_dockerswarm_node_hostname], target_label: instance}
