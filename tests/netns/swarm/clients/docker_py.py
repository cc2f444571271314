"""docker-py against the images, containers, networks and volumes of real nodes."""

import io
import os
import tarfile
import unittest

from docker.errors import APIError

from nodes import IMAGE, manager, shell, until, worker


def names(objects):
    return sorted(one.name for one in objects)


class DockerPy(unittest.TestCase):
    def run_container(self, client, image=IMAGE, **options):
        container = client.containers.run(image, detach=True, **options)
        self.addCleanup(container.remove, force=True)
        container.reload()
        return container

    def test_a_private_image_is_pulled_described_and_carried_to_another_node(self):
        registry, user = os.environ["REGISTRY"], os.environ["REGISTRY_USER"]
        self.assertRaises(APIError, manager.login, user, "wrong", registry=registry)
        manager.login(user, os.environ["REGISTRY_PASSWORD"], registry=registry)
        name = f"{registry}/team/app:latest"
        image = manager.images.pull(name)
        self.assertEqual((image.tags, image.labels), ([name], {}))
        self.assertEqual(image.attrs["Config"]["Entrypoint"], ["/whoami"])
        self.assertEqual(len(image.attrs["RootFS"]["Layers"]), 1)
        self.assertEqual(image.history()[0]["Id"], image.id)
        self.assertEqual(len(manager.images.list()), 2)
        self.assertEqual(manager.images.list(f"{registry}/team/a*"), [image])
        self.assertEqual(manager.images.list(filters={"label": "none"}), [])
        [loaded] = worker.images.load(image.save(named=True))
        self.assertEqual((loaded.id, loaded.tags), (image.id, [name]))
        self.assertEqual(shell(self.run_container(worker, name), "echo /v?"), "/v1")
        manager.images.remove(name)
        self.assertEqual([one.tags for one in manager.images.list()], [[IMAGE]])

    def test_a_container_keeps_its_files_over_restart_and_a_second_start(self):
        container = self.run_container(manager)
        pid = container.attrs["State"]["Pid"]
        shell(container, "echo kept >/file")
        container.restart(timeout=0)
        container.reload()
        self.assertNotIn(container.attrs["State"]["Pid"], [0, pid])
        container.kill()
        container.reload()
        self.assertEqual((container.status, container.wait()["StatusCode"]), ("exited", 137))
        container.start()
        self.assertEqual(shell(container, "cat /file"), "kept")

    def test_a_running_container_joins_and_leaves_a_network(self):
        front, back = (manager.networks.create(name, "overlay", attachable=True) for name in ["front", "back"])
        self.run_container(worker, name="db", hostname="database", network="back")
        client = self.run_container(manager, network="front")
        back.connect(client, aliases=["client"])
        until("db answers", lambda: "database" in shell(client, "echo hello | nc -w 5 db 7000"))
        client.restart(timeout=0)
        until("db answers after a restart", lambda: "database" in shell(client, "echo hello | nc -w 5 db 7000"))
        back.reload()
        client.reload()
        self.assertEqual(back.containers, [client])
        self.assertIn("client", client.attrs["NetworkSettings"]["Networks"]["back"]["Aliases"])
        back.disconnect(client)
        client.reload()
        self.assertEqual(list(client.attrs["NetworkSettings"]["Networks"]), [front.name])

    def test_filters_select_containers(self):
        manager.networks.create("side", "overlay", attachable=True)
        one = self.run_container(
            manager, name="one", network="side", ports={7000: 8090}, volumes=["cache:/cache"], labels={"a": "b"}
        )
        self.run_container(manager, name="two")
        self.assertEqual(one.ports["7000/tcp"][0]["HostPort"], "8090")
        for key, value, expected in [
            ("network", "side", ["one"]),
            ("volume", "cache", ["one"]),
            ("publish", "8090", ["one"]),
            ("label", "a=b", ["one"]),
            ("before", "two", ["one"]),
            ("since", "one", ["two"]),
            ("expose", "7000", ["one", "two"]),
            ("ancestor", IMAGE, ["one", "two"]),
        ]:
            with self.subTest(key):
                self.assertEqual(names(manager.containers.list(filters={key: value})), expected)

    def test_a_volume_is_filled_before_the_start_and_pruned_after_its_container(self):
        labels, labelled = {"job": "fill"}, {"label": "job=fill"}
        volume = manager.volumes.create(labels=labels)
        self.assertEqual(manager.volumes.list(filters=labelled), [volume])
        options = {"entrypoint": ["/bin/sh", "-c", "echo /data/*"], "volumes": [f"{volume.name}:/data"]}
        container = manager.containers.create(IMAGE, labels=labels, **options)
        self.assertEqual([(it["Name"], it["Destination"]) for it in container.attrs["Mounts"]], [(volume.name, "/data")])
        archive = io.BytesIO()
        with tarfile.open(fileobj=archive, mode="w") as tar:
            tar.addfile(tarfile.TarInfo("seed"))
        container.put_archive("/data", archive.getvalue())
        self.assertEqual(manager.containers.run(IMAGE, remove=True, **options), b"/data/seed\n")
        self.assertRaises(APIError, volume.remove)
        self.assertFalse(manager.containers.prune({"until": "24h"})["ContainersDeleted"])
        self.assertEqual(manager.containers.prune(labelled)["ContainersDeleted"], [container.id])
        self.assertEqual(manager.volumes.prune(labelled)["VolumesDeleted"], [volume.name])
