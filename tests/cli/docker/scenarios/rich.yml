version: "3.13"

x-logging: &logging
  driver: json-file
  options:
    max-size: 10m
    max-file: 3

x-deploy: &deploy
  replicas: 1
  labels:
    - mesh.balancing=round-robin
    - empty

services:
  web:
    image: 10.77.0.1:5000/web:${TAG:-1}
    entrypoint: /bin/entry --flag "two words"
    command: httpd -f 'a b' # not this
    environment:
      - A=1
      - HOME
      - EMPTY=
      - COST=$$5
    env_file: rich.env
    ports:
      - "8000-8001:80"
      - 9090
      - "53:5353/udp"
      - target: 443
        published: 8443
        mode: host
    networks:
      front:
        aliases: [www, site]
      outside:
    volumes:
      - data:/var/lib/data:ro
      - other:/other:nocopy
      - ./rich.env:/etc/rich.env:ro,rslave
      - ~/x:/x
      - /anonymous
      - type: tmpfs
        target: /run/tmp
        tmpfs: {size: 1048576}
    secrets:
      - key
      - source: given
        target: other-name
        uid: "103"
        mode: 0440
    configs:
      - cfg
      - source: second
        target: /etc/second
        mode: 256
    extra_hosts:
      - "db:10.1.2.3"
      - "v6:::1"
    dns: 10.0.0.10
    dns_search: [example.org, example.com]
    healthcheck:
      test: wget -q -O /dev/null http://127.0.0.1/
      interval: 1m30s
      retries: 5
    ulimits:
      nofile: {soft: 1000, hard: 2000}
      nproc: 65535
    cap_add: [net_admin, CAP_SYS_TIME, NET_ADMIN]
    cap_drop: [ALL]
    sysctls:
      net.core.somaxconn: 1024
    labels:
      a.b: "x"
      number: 5
    logging: *logging
    hostname: "{{.Node.Hostname}}-{{.Task.Slot}}"
    user: "1000:1000"
    working_dir: /srv
    init: true
    read_only: true
    stdin_open: true
    tty: true
    stop_grace_period: 1m
    stop_signal: SIGUSR1
    deploy:
      <<: *deploy
      replicas: 2
      endpoint_mode: vip
      placement:
        constraints: [node.role == worker]
        preferences:
          - spread: node.labels.rack
        max_replicas_per_node: 4
      resources:
        limits: {cpus: "1.5", memory: 512M, pids: 100}
        reservations:
          cpus: "0.25"
          memory: 1g
          generic_resources:
            - discrete_resource_spec: {kind: gpu, value: 2}
      restart_policy: {condition: on-failure, delay: 5s, max_attempts: 3, window: 120s}
      update_config: {parallelism: 0, delay: 10s, failure_action: rollback, max_failure_ratio: 0.25, order: start-first}
      rollback_config: {monitor: 15s}
  plain:
    image: 10.77.0.1:5000/web:2
    restart: unless-stopped
    build: .
  once:
    image: nosuch/image
    healthcheck: {disable: true}
    networks: [front, default]
    deploy:
      mode: replicated-job
      replicas: 3
  everywhere:
    image: 10.77.0.1:5000/web:1
    restart: on-failure:3
    networks: [named]
    deploy: {mode: global}

networks:
  front:
    driver_opts:
      com.docker.network.driver.mtu: 1400
    ipam:
      config:
        - subnet: 10.51.0.0/24
    labels: [net=label]
  outside:
    external: true
  named:
    name: by-its-name
    attachable: true
    internal: true

volumes:
  data:
    driver_opts: {type: nfs, o: "addr=10.0.0.1", device: ":/x"}
    labels: {v: l}
  other:
    external:
      name: made-before

secrets:
  key:
    file: app.sec
  given:
    external: true
    name: given-secret

configs:
  cfg:
    file: ./app.cfg
    name: cfg-v2
  second:
    file: ./app.cfg
    labels: [of=config]
