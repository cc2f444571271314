# The stack `shop`: README.md has the commands. The rules name services by the stack's name.

x-database-client: &database-client
  PGHOST: db
  PGUSER: shop
  PGDATABASE: shop
  PGCONNECT_TIMEOUT: "5"

x-health-timing: &health-timing
  interval: 10s
  timeout: 5s
  start_period: 1m
  start_interval: 2s

x-backup: &backup
  build: backup
  image: shop-backup
  environment: *database-client
  secrets: [db_password, restic]

services:
  app:
    build: app
    image: shop-app
    environment: *database-client
    secrets: [db_password]
    depends_on:
      migrate: {condition: service_completed_successfully}
    healthcheck:
      <<: *health-timing
      # Not through the database: its outage would restart every task.
      test: [CMD, curl, -fsS, "http://127.0.0.1:8000/version"]
    stop_grace_period: 35s
    deploy:
      replicas: 2
      # Start each new task before its predecessor stops. Never use this order with a volume.
      # The health check needs 30 s to fail. A version that breaks soon after its start is rolled back while an old task still serves.
      update_config: {order: start-first, failure_action: rollback, delay: 45s, monitor: 45s}
      rollback_config: {order: start-first}
      labels:
        mesh.https: ${DOMAIN:?set it to the name of the site}:8000
      resources: {limits: {memory: 512M}}

  # Runs once for each new image, while the old application still serves.
  migrate:
    build: app
    image: shop-app
    command: [python3, app.py]
    environment: *database-client
    secrets: [db_password]
    depends_on:
      db: {condition: service_healthy}

  db:
    image: postgres:15.14-bookworm
    environment:
      POSTGRES_USER: shop
      POSTGRES_DB: shop
      POSTGRES_PASSWORD_FILE: /run/secrets/db_first_password
    secrets: [db_first_password]
    volumes: ["db:/var/lib/postgresql/data"]
    shm_size: 256M
    healthcheck:
      <<: *health-timing
      # Over TCP, because the image initialises a volume with a server on its Unix socket alone.
      test: [CMD, pg_isready, -h, 127.0.0.1, -U, shop]
      # Crash recovery must end within this.
      start_period: 30m
    stop_grace_period: 2m
    deploy:
      labels:
        mesh.allow-from: shop_app, shop_migrate, shop_backup, shop_restore
        mesh.volumes.standby: 1m
      placement: {constraints: [node.labels.db==true]}
      update_config: {failure_action: rollback}

  backup:
    <<: *backup
    deploy:
      mode: replicated-job
      labels:
        mesh.schedule: "17 */6 * * *"
        mesh.schedule.timeout-seconds: 7200

  # Does nothing by itself. `meshctl exec` runs restic and restores here.
  restore:
    <<: *backup
    command: [sleep, infinity]
    stop_signal: SIGKILL

  prometheus:
    image: prom/prometheus:v2.53.5
    configs:
      - {source: prometheus, target: /etc/prometheus/prometheus.yml}
      - {source: alerts, target: /etc/prometheus/alerts.yml}
    # It finds the nodes by a manager's read-only API, whose socket root may open.
    user: root
    volumes: ["metrics:/prometheus", "/run/mesh/read-only:/run/mesh:ro"]
    healthcheck:
      <<: *health-timing
      test: [CMD, wget, -qO, /dev/null, "http://127.0.0.1:9090/-/healthy"]
    stop_grace_period: 1m
    deploy:
      placement: {constraints: [node.role==manager]}
      update_config: {failure_action: rollback}

networks:
  default:
    # No service reaches another, unless that has a rule of its own.
    labels: {mesh.allow-from: ""}

volumes:
  db: {name: shop-db}
  metrics: {name: shop-metrics}

configs:
  prometheus: {file: prometheus.yml}
  alerts: {file: ../alerts.yml}

secrets:
  # The database has an entry of its own, so that a new password for its clients does not restart it.
  db_first_password: {external: true, name: shop-db-password}
  db_password: {external: true, name: shop-db-password}
  restic: {file: restic.env}
