"""The clients of a manager and a worker. Both nodes have IMAGE."""

import os
import time

import docker

IMAGE = "whoami:1"
TIMEOUT_SECONDS = 60

manager = docker.DockerClient(os.environ["DOCKER_HOST"])
worker = docker.DockerClient(os.environ["WORKER_HOST"])


def until(what, find):
    """Returns the first true result of `find`."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not (found := find()):
        assert time.monotonic() < deadline, f"not in time: {what}"
        time.sleep(0.2)
    return found


def shell(container, line):
    """Returns the output of a shell command in a running container."""
    return container.exec_run(["/bin/sh", "-c", line]).output.decode().strip()
