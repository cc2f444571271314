# Alerts of Prometheus for a swarm whose nodes serve their metrics (`meshd node --metrics-addr`, docs/reference/metrics.md):
# name this file under `rule_files`. `instance` is the node that says so.
groups:
  - name: mesh
    rules:
      - alert: MeshNoLeader
        expr: max(mesh_has_leader) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The swarm has no leader, so nothing changes; its tasks run on
          action: Start the managers that are missing; `meshctl doctor` names them
      - alert: MeshManagerSilent
        expr: max by (reachability) (mesh_managers{reachability="unreachable"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} managers do not answer the leader"
          action: "`docker node ls`, and the daemon's log on those nodes"
      - alert: MeshNodeDown
        expr: max by (state) (mesh_nodes{state="down"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} nodes are down"
          action: Start them, or remove those that are lost (`docker node rm`)
      - alert: MeshTasksMissing
        expr: max by (service) (mesh_service_tasks_running) < max by (service) (mesh_service_tasks_wanted)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.service }} runs {{ $value }} tasks, and should run more"
          action: "`docker service ps {{ $labels.service }}` says why"
      - alert: MeshNodeWarns
        expr: mesh_warnings > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Something is wrong on a node, as a full disk or a part of the daemon that broke off
          action: "`docker info` there, and `meshctl doctor`"
      - alert: MeshNodeProblem
        expr: max by (node, problem) (mesh_node_problem) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.node }}: {{ $labels.problem }}"
          action: "`docker info` at a manager says more, and `meshctl doctor` what to do."
      - alert: MeshCertificateEnds
        expr: mesh_certificate_end_seconds - time() < 7 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: A node's certificate ends within a week, and was not renewed
          action: The daemon's log there says why
      - alert: MeshMapFull
        expr: mesh_map_entries / mesh_map_limit > 0.9
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The packet path's map {{ $labels.map }} is nearly full"
          action: docs/limits.md says what takes places
