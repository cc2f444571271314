# Output of `docker compose --profile dev config`, version 5.5.1.
name: shop
services:
  db:
    deploy:
      resources:
        limits:
          cpus: 0.3
          memory: "1073741824"
    healthcheck:
      test:
        - CMD-SHELL
        - pg_isready
      interval: 1m30s
    image: postgres
    networks:
      default: null
  debug:
    profiles:
      - dev
    image: busybox
    networks:
      default: null
  migrate:
    depends_on:
      db:
        condition: service_started
        required: true
    image: busybox
    network_mode: host
    restart: 'no'
  web:
    build:
      context: /srv/shop
      dockerfile: Dockerfile
      args:
        A: "1"
    cpus: 0.5
    command:
      - echo
      - $$HOME
    configs:
      - source: c
    depends_on:
      db:
        condition: service_healthy
        required: true
      debug:
        condition: service_started
        required: false
      migrate:
        condition: service_completed_successfully
        restart: true
        required: true
    devices:
      - source: /dev/null
        target: /dev/x
        permissions: rwm
    dns_opt:
      - ndots:2
    entrypoint: []
    environment:
      A: "1"
      B: "1.1"
      C: null
      D: "493"
      E: 'yes'
    expose:
      - "80"
    extra_hosts:
      - a=10.0.0.1
      - a=10.0.0.2
      - b=::1
      - c=::2
    image: nginx
    mem_limit: "67108864"
    mem_reservation: "33554432"
    networks:
      front:
        aliases:
          - w
        priority: 1
    pids_limit: 10
    platform: linux/amd64
    ports:
      - mode: ingress
        target: 80
        published: "8080"
        protocol: tcp
      - mode: ingress
        target: 53
        published: "53"
        protocol: udp
      - mode: ingress
        target: 90
        published: 9000-9001
        protocol: tcp
      - mode: ingress
        host_ip: 0.0.0.0
        target: 81
        published: "81"
        protocol: tcp
      - mode: ingress
        target: 82
        protocol: tcp
      - name: web
        mode: ingress
        target: 83
        published: "83"
        protocol: tcp
        app_protocol: http
    pull_policy: always
    scale: 2
    secrets:
      - source: pw
        target: /run/secrets/pw
      - source: tok
        target: /run/secrets/tok
        uid: "1"
        mode: "0440"
    shm_size: "1073741824"
    ulimits:
      nofile: 10
      nproc:
        soft: 1
        hard: 2
    volumes:
      - type: bind
        source: /srv/shop/x
        target: /x
        read_only: true
        bind:
          selinux: z
      - type: volume
        source: data
        target: /d
        volume: {}
      - type: volume
        target: /anon
        volume: {}
      - type: bind
        source: /a
        target: /a
      - type: bind
        source: /a
        target: /a2
        bind: {}
      - type: bind
        source: /a
        target: /a3
        bind:
          create_host_path: false
          recursive: disabled
      - type: bind
        source: /b
        target: /b
        bind: {}
      - type: volume
        source: data
        target: /s
        volume:
          subpath: x
      - type: tmpfs
        target: /t
        tmpfs:
          size: "1048576"
          mode: 1023
networks:
  default:
    name: shop_default
  front:
    name: shop_front
    driver: bridge
    ipam:
      config:
        - subnet: 10.9.0.0/24
          gateway: 10.9.0.1
    enable_ipv6: true
volumes:
  data:
    name: shop_data
secrets:
  pw:
    name: pw
    external: true
  tok:
    name: shop_tok
    environment: TOK
configs:
  c:
    name: shop_c
    content: |
      a=$$5
