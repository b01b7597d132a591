global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [alerts.yml]

scrape_configs:
  # The alerts depend on this job name, and the Grafana dashboard on the `cluster` label.
  - job_name: raftkv
    # Nodes on other hosts, or in containers, need a login with the permission +raft|report.
    # basic_auth: {username: default, password_file: raftkv.password}
    static_configs:
      - targets: ["127.0.0.1:7301", "127.0.0.1:7302", "127.0.0.1:7303"]
        labels: {cluster: main}

  # List each proxy's --http address, such as "127.0.0.1:7300", with the `cluster` label of its nodes.
  - job_name: raftkv-proxy
    static_configs:
      - targets: []
        labels: {cluster: main}
