# Adds Prometheus with the alert rules, and Grafana with a dashboard, to deploy/compose.yaml.
#
#     docker compose -f deploy/compose.yaml -f deploy/monitoring/compose.yaml up --build --detach
#
# Grafana is at http://127.0.0.1:3000, Prometheus at http://127.0.0.1:9090. For your own Grafana, import
# deploy/monitoring/dashboard.json.

services:
  prometheus:
    image: prom/prometheus:v3.5.0
    volumes:
      - ./monitoring/prometheus.yml:/etc/prometheus/prometheus.yml:ro
      - ./alerts.yml:/etc/prometheus/alerts.yml:ro
      - prometheus:/prometheus
    ports: ["${BIND_ADDRESS:-127.0.0.1}:${PROMETHEUS_PORT:-9090}:9090"]
    restart: unless-stopped

  grafana:
    image: grafana/grafana:12.1.1
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /dashboards/dashboard.json
    volumes:
      - ./monitoring/datasources.yaml:/etc/grafana/provisioning/datasources/raftmq.yaml:ro
      - ./monitoring/dashboards.yaml:/etc/grafana/provisioning/dashboards/raftmq.yaml:ro
      - ./monitoring/dashboard.json:/dashboards/dashboard.json:ro
    ports: ["${BIND_ADDRESS:-127.0.0.1}:${GRAFANA_PORT:-3000}:3000"]
    depends_on: [prometheus]
    restart: unless-stopped

volumes:
  prometheus:
