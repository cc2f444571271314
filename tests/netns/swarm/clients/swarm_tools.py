"""Prometheus' docker_sd, and the requests of Portainer's agent and swarm-cronjob."""

import http.client
import json
import os
import pathlib
import subprocess
import time
import unittest

from docker.types import EndpointSpec, RestartPolicy, ServiceMode

from nodes import IMAGE, manager, shell, until, worker

PROMETHEUS = "127.0.0.1:9090"


def tasks(service, state):
    return [task for task in service.tasks() if task["Status"]["State"] == state]


def targets():
    connection = http.client.HTTPConnection(PROMETHEUS)
    try:
        connection.request("GET", "/api/v1/targets")
        return [target["discoveredLabels"] for target in json.load(connection.getresponse())["data"]["activeTargets"]]
    except (OSError, ValueError):
        return []  # Prometheus is starting.
    finally:
        connection.close()


class GlobalService(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        manager.networks.create("agents", "overlay", labels={"tier": "tools"})
        service = manager.services.create(
            IMAGE, name="agent", mode=ServiceMode("global"), networks=["agents"], endpoint_spec=EndpointSpec(ports={9001: 7000})
        )
        until("both tasks run", lambda: len(tasks(service, "running")) == 2)
        cls.addresses = {
            task["NodeID"]: attachment["Addresses"][0].split("/")[0]
            for task in tasks(service, "running")
            for attachment in task["NetworksAttachments"]
            if attachment["Network"]["Spec"]["Name"] == "agents"
        }

    def test_portainers_agent_finds_its_role_its_address_and_its_peers(self):
        """portainer/agent, docker/docker.go: it inspects the container of its host name, then each network."""
        for client, name in [(manager, "node1"), (worker, "node2")]:
            info = client.info()
            self.assertEqual((info["Name"], info["Swarm"]["ControlAvailable"]), (name, client is manager))
            [container] = client.containers.list(filters={"name": "agent"})
            own = client.containers.get(shell(container, "hostname"))
            usable = []
            for endpoint in own.attrs["NetworkSettings"]["Networks"].values():
                network = client.api.inspect_network(endpoint["NetworkID"])
                if network["Scope"] == "swarm" and not network["Ingress"]:
                    usable.append(endpoint["IPAddress"])
            self.assertEqual(usable, [self.addresses[info["Swarm"]["NodeID"]]])
            lookup = f"nslookup tasks.{own.labels['com.docker.swarm.service.name']}."
            until("it resolves its peers", lambda: set(self.addresses.values()) <= set(shell(own, lookup).split()))

    def test_prometheus_discovers_the_containers_of_a_worker(self):
        config = pathlib.Path.home() / "prometheus.yml"
        discovery = {"host": os.environ["WORKER_HOST"], "filters": [{"name": "name", "values": ["agent"]}]}
        # Only discovery is tested: scrapes go to Prometheus itself.
        relabel = [
            {"source_labels": ["__meta_docker_network_name"], "regex": "agents", "action": "keep"},
            {"target_label": "__address__", "replacement": PROMETHEUS},
        ]
        job = {"job_name": "docker", "docker_sd_configs": [discovery], "relabel_configs": relabel}
        config.write_text(json.dumps({"scrape_configs": [job]}))
        arguments = [f"--config.file={config}", f"--storage.tsdb.path={config.parent}/tsdb", f"--web.listen-address={PROMETHEUS}"]
        prometheus = self.enterContext(subprocess.Popen(["prometheus", "--log.level=warn", *arguments]))
        self.addCleanup(prometheus.kill)
        [target] = until("the container is a target", targets)
        self.assertEqual(target["__meta_docker_network_ip"], self.addresses[worker.info()["Swarm"]["NodeID"]])
        self.assertEqual(target["__meta_docker_port_private"], "7000")
        self.assertEqual(target["__meta_docker_container_label_com_docker_swarm_service_name"], "agent")
        self.assertEqual(target["__meta_docker_network_label_tier"], "tools")


class SwarmCronjob(unittest.TestCase):
    """crazy-max/swarm-cronjob, internal/worker/worker.go: a run is a forced update of the listed spec."""

    def force(self, replicas):
        [listed] = manager.api.services({"name": "backup"})
        spec, version = listed["Spec"], listed["Version"]["Index"]
        spec["Mode"]["Replicated"]["Replicas"] = replicas
        spec["TaskTemplate"]["ForceUpdate"] = version
        url = f"{manager.api.base_url}/services/{listed['ID']}/update"
        response = manager.api.post(url, params={"version": version, "registryAuthFrom": "spec"}, json=spec)
        self.assertEqual(response.status_code, 200, response.text)
        return version

    def test_each_forced_update_runs_the_job_once(self):
        events = manager.events(filters={"type": "service"}, until=int(time.time()) + 60, decode=True)
        labels = {"swarm.cronjob.enable": "true", "swarm.cronjob.schedule": "* * * * *"}
        service = manager.services.create(
            IMAGE, ["/bin/sh", "-c", "true"], name="backup", labels=labels,
            mode=ServiceMode("replicated", 0), restart_policy=RestartPolicy("none"),
        )
        self.assertIn(("create", "backup"), ((it["Action"], it["Actor"]["Attributes"]["name"]) for it in events))
        events.close()
        self.assertEqual(manager.services.list(filters={"label": list(labels)}), [service])
        for replicas in [1, 1, 1, 2, 2]:
            if replicas > 1:
                self.force(0)
            run = self.force(replicas)

            def states():
                return [it["Status"]["State"] for it in service.tasks() if it["Spec"].get("ForceUpdate") == run]

            until(f"{replicas} tasks complete", lambda: states() == ["complete"] * replicas)
