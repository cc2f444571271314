version: "3.13"
services:
  agent:
    command:
      - sleep
      - "100000"
    deploy:
      mode: global
      endpoint_mode: dnsrr
    image: 10.77.0.1:5000/web:1
    networks:
      back: null
  app:
    command:
      - httpd
      - -f
      - -v
      - -p
      - "8080"
      - -h
      - /www
    configs:
      - source: appcfg
        target: /etc/app.cfg
        mode: 288
    deploy:
      mode: replicated
      replicas: 3
      labels:
        traefik.enable: "true"
      update_config:
        parallelism: 2
        delay: 2s
        failure_action: rollback
        monitor: 3s
        max_failure_ratio: 0.1
        order: start-first
      rollback_config:
        parallelism: 1
      resources:
        limits:
          cpus: "0.5"
          memory: "67108864"
          pids: 50
        reservations:
          cpus: "0.1"
          memory: "16777216"
      restart_policy:
        condition: any
        delay: 2s
        max_attempts: 3
        window: 10s
      placement:
        constraints:
          - node.platform.os == linux
        preferences:
          - spread: node.labels.zone
        max_replicas_per_node: 2
    environment:
      A: "1"
      B: two
    hostname: '{{.Service.Name}}-{{.Task.Slot}}'
    healthcheck:
      test:
        - CMD
        - wget
        - -q
        - -O
        - /dev/null
        - http://127.0.0.1:8080/
      timeout: 2s
      interval: 2s
      retries: 3
      start_period: 1s
    image: 10.77.0.1:5000/web:1
    init: true
    labels:
      container.label: x
    networks:
      back: {}
      front:
        aliases:
          - web.alias
    ports:
      - mode: ingress
        target: 8080
        published: 8080
        protocol: tcp
    secrets:
      - source: appsec
    stop_grace_period: 3s
    volumes:
      - type: volume
        source: data
        target: /data
      - type: tmpfs
        target: /run/t
networks:
  back:
    driver: overlay
    ipam:
      config:
        - subnet: 10.50.0.0/24
    attachable: true
  front: {}
volumes:
  data: {}
secrets:
  appsec:
    file: ./app.sec
configs:
  appcfg:
    file: ./app.cfg
