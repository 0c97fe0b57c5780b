"""Creates, updates, scales, rolls back and removes a service with docker-py."""

import time

import docker
from docker.types import EndpointSpec, RollbackConfig, SecretReference, ServiceMode, UpdateConfig

client = docker.from_env()


def wait_for(expected, read):
    for _ in range(600):
        actual = read()
        if actual == expected:
            return
        time.sleep(0.2)
    raise TimeoutError(actual)


def wait_running(service, image, count):
    def read():
        tasks = service.tasks(filters={"desired-state": "running"})
        states = [(task["Spec"]["ContainerSpec"]["Image"], task["Status"]["State"]) for task in tasks]
        service.reload()
        return states, is_updating(service)

    wait_for(([(image, "running")] * count, False), read)


def is_updating(service):
    return service.attrs.get("UpdateStatus", {}).get("State") in ("updating", "rollback_started")


def assert_stale(service, version):
    try:
        client.api.update_service(service.id, version, fetch_current_spec=True)
        raise AssertionError("a stale version was accepted")
    except docker.errors.APIError as error:
        assert error.explanation.endswith("update out of sequence"), error


secret = client.secrets.create(name="py-key", data=b"hunter2")
service = client.services.create(
    "shoal/web:1",
    name="py",
    mode=ServiceMode("replicated", 2),
    env={"A": "1"},
    secrets=[SecretReference(secret.id, secret.name)],
    endpoint_spec=EndpointSpec(ports={8090: 8000}),
    update_config=UpdateConfig(parallelism=0, monitor=10**9),
    rollback_config=RollbackConfig(parallelism=0, monitor=10**9, order="start-first"),
)
wait_running(service, "shoal/web:1", 2)
assert service.attrs["Spec"]["RollbackConfig"]["Order"] == "start-first"

# The leader's write at the end of the monitoring period does not make the client's copy stale. Another client's does.
wait_for(2, lambda: client.services.get(service.id).version)
client.api.update_service(service.id, 1, labels={"tier": "web"}, fetch_current_spec=True)
assert_stale(service, 2)

service.reload()
service.scale(1)
wait_running(service, "shoal/web:1", 1)
stale_version = service.version
service.update(image="shoal/web:2", fetch_current_spec=True)
wait_running(service, "shoal/web:2", 1)
assert service.attrs["Spec"]["TaskTemplate"]["ContainerSpec"]["Env"] == ["A=1"]
assert_stale(service, stale_version)

# docker-py has no call for a rollback, so its users send the previous spec.
previous = service.attrs["PreviousSpec"]["TaskTemplate"]
client.api.update_service(service.id, service.version, task_template=previous, fetch_current_spec=True)
wait_running(service, "shoal/web:1", 1)

service.remove()
secret.remove()
assert client.services.list() == []
