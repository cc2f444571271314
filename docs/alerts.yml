# Prometheus alert rules for nodes run with `meshd node --metrics-addr` (docs/reference/metrics.md).
# List this file under `rule_files`, and name the scrape job `mesh`. `instance` is the reporting node.
groups:
  - name: mesh
    rules:
      - alert: MeshNoLeader
        expr: max(mesh_has_leader) == 0 or absent(mesh_has_leader)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: No manager reports a leader, so the swarm accepts no changes; tasks keep running
          action: Start the missing managers; `meshctl doctor` lists them
      - alert: MeshManagerSilent
        expr: max by (reachability) (mesh_managers{reachability="unreachable"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} managers are unreachable"
          action: Check `docker node ls` and the daemon's log on those nodes
      - alert: MeshNodeDown
        expr: max by (state) (mesh_nodes{state="down"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} nodes are down"
          action: Start them, or remove lost ones with `docker node rm`
      - alert: MeshNodeNotScraped
        # The other rules are blind for such a node.
        expr: up{job="mesh"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Prometheus cannot scrape {{ $labels.instance }}"
          action: Check that the node runs, that its meshd.toml has `metrics-addr`, and that its firewall lets Prometheus in
      - alert: MeshTasksMissing
        # A service without ports that has exited with 0 may be a migration that has done its work.
        expr: >-
          max by (service) (mesh_service_tasks_running) and on (service)
          (mesh_service_condition{state="failed", reason!="run_failed"}
          or mesh_service_condition{state="degraded", reason!~"exited|overdue"})
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.service }} runs {{ $value }} tasks, and is degraded or has failed"
          action: "Run `meshctl doctor`, or `docker service ps {{ $labels.service }}`"
      - alert: MeshScheduledJobFails
        expr: max by (service, reason) (mesh_service_condition{reason=~"run_failed|overdue"}) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The scheduled job {{ $labels.service }}: {{ $labels.reason }}"
          action: "Run `meshctl doctor` and `docker service logs {{ $labels.service }}`"
      - alert: MeshStandbyLate
        expr: max by (replica) (mesh_standby_late) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The standby copy of {{ $labels.replica }} is late"
          action: Run `meshctl doctor`, which names the cause
      - alert: MeshNodeWarns
        expr: mesh_warnings > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A node reports a warning, such as a full disk or a crashed component
          action: Run `docker info` and `meshctl doctor` on that node
      - alert: MeshNodeProblem
        expr: max by (node, problem) (mesh_node_problem{problem!="certificate"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.node }}: {{ $labels.problem }}"
          action: Run `docker info` and `meshctl doctor` on a manager
      - alert: MeshCertificateEnds
        expr: max by (node) (mesh_node_problem{problem="certificate"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The certificate of {{ $labels.node }} expires soon and has not been renewed"
          action: Check the daemon's log on that node
      - alert: MeshSiteCertificate
        expr: max by (host, state) (mesh_site_certificate{state=~"missing|expiring|expired"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The certificate of the site {{ $labels.host }} is {{ $labels.state }}"
          action: Run `meshctl site ls`, which names the cause
      - alert: MeshMapFull
        # NODE holds its one element, and FLOWS keeps closed connections until new ones need the room.
        expr: mesh_map_entries{map!~"NODE|FLOWS"} / mesh_map_limit > 0.9
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The BPF map {{ $labels.map }} is nearly full"
          action: See the capacities in docs/limits.md
