# Each module compares what it wants with what the API reports, so a missing or altered field shows as a change.
- hosts: localhost
  connection: local
  gather_facts: false
  collections: [community.docker]
  vars:
    ansible_python_interpreter: "{{ ansible_playbook_python }}"
    registry: "{{ lookup('env', 'REGISTRY') }}"
    image: "{{ registry }}/team/app:latest"
  tasks:
    - docker_swarm: {task_history_retention_limit: 3}
    - docker_node: {hostname: node1, labels: {zone: a}}
    - docker_login:
        registry_url: "{{ registry }}"
        username: "{{ lookup('env', 'REGISTRY_USER') }}"
        password: "{{ lookup('env', 'REGISTRY_PASSWORD') }}"
    - docker_image_pull: {name: "{{ image }}"}
    - docker_network:
        name: front
        driver: overlay
        attachable: true
        labels: {tier: front}
        ipam_config: [{subnet: 10.60.0.0/24}]
    - docker_volume: {name: data, labels: {backup: daily}, recreate: options-changed}
    - docker_secret: {name: password, data: hunter2}
    - docker_config: {name: settings, data: a=1}
    - docker_swarm_service:
        name: web
        image: "{{ image }}"
        replicas: 2
        networks: [front]
        env: {A: "1"}
        hosts: {gate: host-gateway}
        publish: [{published_port: 8080, target_port: 7000}]
        secrets: [{secret_name: password}]
        configs: [{config_name: settings}]
        limits: {memory: 64M}
        placement: {constraints: [node.labels.zone==a]}
    - docker_stack:
        name: shop
        with_registry_auth: true
        compose:
          - {version: "3.8", services: {db: {image: "{{ image }}"}}}
    - docker_container:
        name: tool
        image: "{{ image }}"
        hostname: tool
        user: "1000:1000"
        env: {A: "1"}
        labels: {tier: tools}
        networks: [{name: front, aliases: [helper]}]
        published_ports: ["8081:7000", "127.0.0.1:8082:7000/udp"]
        volumes: ["data:/data", "{{ playbook_dir }}:/playbook:ro"]
        mounts: [{type: volume, source: data, target: /again, read_only: true}]
        tmpfs: ["/scratch:size=1m"]
        etc_hosts: {gate: host-gateway}
        dns_search_domains: [corp.test]
        restart_policy: unless-stopped
        memory: 64M
        cpus: 0.5
        cap_drop: [NET_RAW]
        ulimits: ["nofile:1024:2048"]
        log_driver: json-file
        log_options: {max-size: 1m}
        stop_signal: SIGKILL
        healthcheck: {test: [CMD-SHELL, "true"], interval: 2s, retries: 5}
    - docker_prune:
        containers: true
        containers_filters: {until: 24h}
        images: true
        images_filters: {dangling: false, until: 24h, label: obsolete}
        networks: true
        networks_filters: {until: 24h}
        volumes: true
        builder_cache: true
    - docker_host_info: {containers: true, images: true, networks: true, volumes: true, disk_usage: true}
      register: host
      failed_when: host.volumes | map(attribute='Name') | list != ['data']
    - docker_container_info: {name: tool}
      register: tool
      failed_when: not tool.container.State.Running
