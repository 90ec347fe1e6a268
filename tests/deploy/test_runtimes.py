"""Follows `containers.md` on a real Docker engine and a real kubelet. Run it as root, on Debian 12:

    pytest -m slow -n 0 tests/deploy/test_runtimes.py

CONTAINER_TESTS_CACHE names a directory that keeps the downloads.
"""

from __future__ import annotations

import json
import os
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.deploy.lab.host import HERE, Host, block, running
from tests.support import ROOT
from tests.support.builds.releases import PREVIOUS, RELEASES

pytestmark = [pytest.mark.net, pytest.mark.slow, pytest.mark.timeout(5_400)]

LOAD = ROOT / "tests/support/applications/checked_load.py"
REJOIN = "Rejoin the original ring"
NEWEST_BACKUP = "sh -c 'ls -d /backups/2* | tail -n 1'"


class ContainerHostRing:
    """A ring on one runtime, the keys that it must have, and a client that keeps it busy."""

    python: str  # starts an interpreter that can reach the ring
    load_python: str  # starts one that outlives the nodes
    exec: str  # runs a command in the container of the node with this number

    def __init__(self, host: Host) -> None:
        self.host, self.run, self.follow = host, host.run, host.follow
        self.stages: list[str] = []
        self._load_log = host.directory / "load.log"

    def ledger(self, arguments: str) -> str:
        return self.run(f"{self.python} - {arguments} < {HERE}/ledger.py")

    def write(self, stage: str) -> None:
        self.ledger(f"write {stage}")
        self.stages.append(stage)

    def verify(self) -> None:
        assert f"verified {180 * len(self.stages)}" in self.ledger(
            f"verify {' '.join(self.stages)}"
        )

    def build_ids(self) -> set[str]:
        """Return the build ids of the images that the nodes run."""
        versions = [self.run(f"{self.exec.format(x)} dynamo version") for x in range(3)]
        return {re.findall(r"\(build (\w+)", version)[0] for version in versions}

    def start_load(self) -> None:
        self._load_log.write_text("")
        self.run(f'{self.load_python} -c "$(cat {LOAD})" &>> {self._load_log} & LOAD=$!')
        self.await_load()

    def await_load(self) -> None:
        before = self._load_log.read_text().count("delete")
        self.host.wait(lambda: self._load_log.read_text().count("delete") > before + 2, 120)

    def verify_load(self) -> None:
        self.run("kill $LOAD; wait $LOAD")
        assert "verified" in self._load_log.read_text()

    def dynamo(self, arguments: str, code: int = 0) -> str:
        return self.run(f"{self.exec.format(0)} dynamo {arguments}", code)

    def check_key_rotation(self, number: int) -> None:
        """Follow a block that rotates the shared keys, after which neither old key is valid."""

        def public_keys() -> dict[str, list[str]]:
            keys = json.loads(self.dynamo("keys list --json"))["keys"]
            return {key["name"]: key["publics"] for key in keys}

        old = public_keys()
        self.follow("Rotate the shared access keys", number)
        new = public_keys()
        for name in ("admin", "nodes"):
            assert len(new[name]) == 1
            assert new[name] != old[name]
        self.dynamo("health --wait 120s")
        self.verify()

    def create_second_ring(self, lose_founders: str) -> None:
        """Give dynamo-3 every key, and disconnect it while the founders create another ring."""
        self.dynamo("cluster replicas 4")
        self.dynamo("cluster commit --yes --wait")
        process = "grep -lsz ^HOSTNAME=dynamo-3$ /proc/[0-9]*/environ || true"
        pid = self.run(process).split("/")[2]
        firewall = f"nsenter --target {pid} --net iptables"
        for chain in ("INPUT", "OUTPUT"):
            self.run(f"{firewall} --append {chain} --protocol tcp --dport 7001:7101 --jump DROP")
        self.run(lose_founders.replace("up --detach --wait", "up --detach"))
        self.dynamo("node bootstrap")
        health = f"{self.exec.format(0)} dynamo health --url dynamo://dynamo-0 || true"
        self.host.wait(lambda: "all 3 nodes are up" in self.run(health))
        self.dynamo("put tea green --url dynamo://dynamo-0")
        self.run(f"{firewall} --flush")
        self.host.wait(lambda: "dynamo-3" in self.run(health))

    def verify_rejoined(self) -> None:
        assert "all 4 nodes are up" in self.dynamo("health --wait 120s")
        assert self.dynamo("get tea --r all") == "green\n"
        self.verify()


class ComposeHostRing(ContainerHostRing):
    # An application's container.
    python = (
        "env docker run --rm --interactive --no-healthcheck --network dynamo_default "
        "--volume dynamo_secrets:/etc/dynamo:ro --env DYNAMO_KEY=/etc/dynamo/admin.key "
        "--env DYNAMO_URL=dynamo://dynamo dynamo-dynamo-0 python"
    )
    load_python = python
    exec = "docker compose exec dynamo-{}"

    def admin(self, command: str, code: int = 0) -> str:
        return self.run(f"docker compose --progress quiet run --rm admin {command}", code)

    def check_gateway(self) -> None:
        assert self.run("REDISCLI_AUTH=$TOKEN redis-cli get greeting") == "hello\n"
        assert "hello" in self.run(read_over_http("127.0.0.1"))


class KubernetesHostRing(ContainerHostRing):
    python = "kubectl exec --stdin dynamo-0 -- python"
    exec = "kubectl exec dynamo-{} --"
    gateway = "dynamo-gateway.default.svc.cluster.local"
    # A client outside the cluster, with a key file that the page's steps update.
    load_python = (
        "DYNAMO_URL=dynamo://dynamo.default.svc.cluster.local DYNAMO_KEY=secrets/admin.key python"
    )

    def check_gateway(self) -> None:
        redis = f"REDISCLI_AUTH=$TOKEN redis-cli -h {self.gateway}"
        assert self.run(f"{redis} get greeting") == "hello\n"
        assert "hello" in self.run(read_over_http(self.gateway))
        pods = "kubectl get pods --selector app.kubernetes.io/name=dynamo-gateway"
        address = self.run(
            f"{pods} --sort-by .status.startTime -o jsonpath={{.items[-1].status.podIP}}"
        )
        assert "dynamo_gateway_" in self.run(f"curl --fail --silent http://{address}:9102/metrics")

    def restart_counts(self) -> set[str]:
        path = "{.items[*].status.containerStatuses[*].restartCount}"
        return {*self.run(f"kubectl get pods --output jsonpath='{path}'").split()}

    def delete_everything(self) -> None:
        kinds = "statefulsets,deployments,cronjobs,jobs,pods,pvc,secrets,pdb"
        self.run(f"kubectl delete {kinds} --all")


def read_over_http(address: str) -> str:
    url = f"http://{address}:8098/v1/buckets/redis0/keys/greeting"
    return f'curl --fail --silent --header "Authorization: Bearer $TOKEN" {url}'


@pytest.fixture(scope="module")
def host(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Host]:
    cache = os.environ.get("CONTAINER_TESTS_CACHE") or tmp_path_factory.mktemp("cache")
    with running(tmp_path_factory.mktemp("host"), Path(cache).resolve()) as host:
        yield host


@pytest.fixture(scope="module")
def cluster(host: Host) -> None:
    host.start_kubernetes()


@pytest.fixture
def compose(host: Host) -> Iterator[ComposeHostRing]:
    host.check_out()
    yield ComposeHostRing(host)
    host.run("docker compose logs --tail 30; docker ps -aq | xargs -r docker rm --force")
    host.run("docker volume ls --quiet | xargs -r docker volume rm; unset NODE_MEMORY_LIMIT")


@pytest.fixture
def kubernetes(host: Host, cluster: None) -> Iterator[KubernetesHostRing]:
    host.check_out()
    yield (ring := KubernetesHostRing(host))
    host.run(
        "kubectl get pods,pvc; kubectl logs --selector app.kubernetes.io/name --prefix || true"
    )
    host.run("kill $(jobs -p) || true; rm -rf manifests secrets *-secrets new-keys")
    ring.delete_everything()


def test_compose_ring_keeps_every_key_through_all_procedures(compose: ComposeHostRing) -> None:
    ring = compose
    ring.follow("Start a ring", 0)
    ring.write("started")
    ring.start_load()
    ring.follow("Add a node", 0, nodes=4)
    ring.write("four-nodes")
    ring.follow("Remove a node", 0, 1)
    ring.follow("The gateway", 0)

    first_secret = ring.admin("cat /etc/dynamo/cluster.secret")
    ring.follow("Rotate the secret", 0, 1)
    assert secret_in(first_secret) != secret_in(ring.admin("cat /etc/dynamo/cluster.secret"))
    ring.await_load()
    ring.check_gateway()
    ring.write("rotated")

    ring.follow("One volume is lost", 0)
    ring.await_load()
    ring.verify_load()
    ring.verify()
    ring.check_key_rotation(0)
    ring.run(block("Start a ring").splitlines()[-1])  # saves the secrets
    nightly_job = block("Backups", 1).replace("/srv/dynamo", str(ring.host.clone))
    assert "3 nodes backed up" in ring.run(nightly_job)
    ring.follow("Backups", 0)

    ring.ledger("write after-the-backup")
    ring.run("docker compose --profile '*' down --volumes")
    ring.run("docker compose up --detach")  # as after a mistake: empty volumes and a new secret
    ring.follow("Restore a ring with Compose", 1, 2, 3, BACKUP=ring.admin(NEWEST_BACKUP).strip())
    ring.verify()

    ring.run("docker compose --profile '*' down --volumes; docker volume rm dynamo-backups")
    ring.follow("Restore a ring with Compose", 0, 1, 2, 3, BACKUP="/backups/copy")
    ring.run("docker compose up --detach --wait gateway")
    ring.check_gateway()
    ring.write("restored")
    ring.verify()

    ring.follow("Reset a ring")
    ring.admin("dynamo health --wait 120s")
    assert "verified 0" in ring.ledger("verify")
    ring.admin("dynamo verify /backups/copy")


def secret_in(file: str) -> str:
    (secret,) = re.findall(r'"secret": "(\w+)"', file)
    return secret


def test_compose_ring_of_the_previous_release_is_upgraded_while_it_serves(
    compose: ComposeHostRing,
) -> None:
    ring = compose
    ring.host.check_out(RELEASES[PREVIOUS])
    ring.run("export COMPOSE_FILE=dynamo/deploy/compose.yaml")
    ring.run("docker compose up --build --detach --wait")
    old_build = ring.build_ids()
    ring.write("old")
    ring.start_load()
    ring.host.check_out()
    ring.follow("Upgrades", 0)
    ring.follow("Backups", 0)
    ring.follow("Upgrades", 1)
    new_build = ring.build_ids()
    assert (len(new_build), new_build & old_build) == (1, set())
    ring.await_load()
    ring.verify_load()
    ring.write("new")
    ring.verify()


def test_compose_founders_rejoin_their_original_ring(compose: ComposeHostRing) -> None:
    ring = compose
    ring.follow("Start a ring", 0)
    ring.write("started")
    ring.follow("Add a node", 0, nodes=4)
    ring.create_second_ring(block(REJOIN, 2))
    for number in (0, 2, 3):
        commands = block(REJOIN, number)
        ring.run(re.sub("kubectl exec .* --(?= )", "docker compose exec -T dynamo-0", commands))
    ring.verify_rejoined()


def test_compose_nodes_store_more_than_their_memory_limit(compose: ComposeHostRing) -> None:
    ring = compose
    ring.run("export NODE_MEMORY_LIMIT=1g")
    ring.follow("Start a ring", 0)
    ring.write("started")
    ring.ledger("fill 1200")
    ring.verify()
    state = "{{.HostConfig.Memory}} {{.RestartCount}} {{.State.OOMKilled}}"
    states = ring.run(f"docker inspect --format '{state}' $(docker compose ps --quiet)")
    assert states.splitlines() == [f"{1 << 30} 0 false"] * 3

    ring.run("NODE_MEMORY_LIMIT=500m docker compose up --detach --no-deps --wait dynamo-2")
    assert "limit is 500 MiB" in ring.run("docker compose logs dynamo-2")
    assert "limit is 500 MiB" in " ".join(ring.admin("dynamo doctor", code=5).split())


def test_kubernetes_ring_keeps_every_key_through_all_procedures(
    kubernetes: KubernetesHostRing,
) -> None:
    ring = kubernetes
    ring.follow("Start a ring", 1)
    too_much = "env DYNAMO_NODE_CACHE_BYTES=4000000000 dynamo config check"
    assert "2,048 MiB" in ring.run(f"kubectl exec dynamo-0 -- {too_much}")
    ring.write("started")
    ring.start_load()
    ring.follow("Add a node", 1, nodes=4)
    ring.write("four-nodes")
    ring.follow("Remove a node", 2, 3)
    ring.follow("The gateway", 1)
    redis = f"REDISCLI_AUTH=$TOKEN redis-cli -h {ring.gateway}"
    ring.run(f"until {redis} set greeting hello; do sleep 1; done")

    first_secret = ring.run("cat secrets/cluster.secret")
    ring.run("sh dynamo/deploy/rotate.sh use secrets/cluster.secret", code=8)
    ring.run("dynamo keys init other-secrets")
    ring.run("sh dynamo/deploy/rotate.sh install other-secrets/cluster.secret", code=2)
    ring.run("sh dynamo/deploy/rotate.sh install secrets/cluster.secret")  # and is repeated
    ring.follow("Rotate the secret", 2, 3)
    assert secret_in(first_secret) != secret_in(ring.run("cat secrets/cluster.secret"))
    ring.await_load()
    ring.check_gateway()
    ring.run("kubectl rollout restart statefulset/dynamo; sh dynamo/deploy/rollout.sh")
    ring.write("rotated")

    ring.follow("One volume is lost", 1)
    ring.await_load()
    ring.verify_load()
    ring.verify()
    ring.follow("Backups", 2)
    run_cron_job(ring)
    assert ring.restart_counts() == {"0"}

    # The pods return with empty volumes, and wait for their ring.
    ring.ledger("write after-the-backup")
    ring.run("kubectl delete pvc,pods --selector app.kubernetes.io/name=dynamo --wait=false")
    logs = "kubectl logs --selector app.kubernetes.io/name=dynamo --since 20s --tail -1 || true"
    ring.host.wait(lambda: "dynamo node bootstrap" in ring.run(logs))
    ring.follow("Restore a ring on Kubernetes", 1, 2, 3, 4, BACKUP="$BACKUP")
    ring.verify()
    ring.check_key_rotation(1)
    ring.run("mv new-keys/* secrets")
    ring.follow("Backups", 2)

    ring.delete_everything()
    ring.follow("Restore a ring on Kubernetes", 0, 1, 2, 3, 4, BACKUP="/backups/copy")
    ring.write("restored")
    ring.verify()

    ring.follow("Reset a ring", 1)
    ring.run(
        "kubectl wait statefulset/dynamo --for jsonpath='{.status.readyReplicas}'=3 --timeout 9m"
    )
    assert "verified 0" in ring.ledger("verify")
    ring.run("kubectl get pvc dynamo-backups")


def run_cron_job(ring: KubernetesHostRing) -> None:
    """Let the CronJob's controller start a backup, instead of waiting for the night."""
    ring.run("kubectl delete jobs --all")
    ring.run(
        """kubectl patch cronjob dynamo-backup --patch '{"spec": {"schedule": "* * * * *"}}'"""
    )
    ring.host.wait(lambda: "job.batch" in ring.run("kubectl get jobs --output name"))
    ring.run("kubectl apply --filename manifests/backup.yaml")
    ring.run("kubectl wait jobs --all --for condition=Complete --timeout 10m")


def test_kubernetes_founders_rejoin_their_original_ring(kubernetes: KubernetesHostRing) -> None:
    ring = kubernetes
    ring.follow("Start a ring", 1)
    ring.write("started")
    ring.follow("Add a node", 1, nodes=4)
    ring.create_second_ring(block(REJOIN, 1))
    ring.follow(REJOIN, 0, 1, 3, nodes=4)
    ring.verify_rejoined()


def test_kubernetes_ring_of_the_previous_release_is_upgraded_while_it_serves(
    kubernetes: KubernetesHostRing,
) -> None:
    ring = kubernetes
    ring.host.check_out(RELEASES[PREVIOUS])
    ring.run("docker build --file dynamo/deploy/Dockerfile --tag dynamo:local .")
    ring.run(
        "docker push dynamo:local; mkdir manifests; cp dynamo/deploy/statefulset.yaml manifests"
    )
    ring.run("dynamo keys init secrets; kubectl create secret generic dynamo --from-file=secrets")
    ring.run("kubectl apply --filename manifests")
    ring.run(
        "kubectl wait statefulset/dynamo --for jsonpath='{.status.readyReplicas}'=3 --timeout 9m"
    )
    old_build = ring.build_ids()
    ring.write("old")
    ring.start_load()

    # The new pods also get the variables of a Service whose name looks like that of a setting.
    ring.run("kubectl create service clusterip dynamo-node --tcp 7001")
    ring.run("sed -i /enableServiceLinks/d manifests/statefulset.yaml")
    ring.host.check_out()
    ring.follow("Upgrades", 2, 3)
    assert "DYNAMO_NODE_PORT_7001_TCP=" in ring.run("kubectl exec dynamo-0 -- env")
    new_build = ring.build_ids()
    assert (len(new_build), new_build & old_build) == (1, set())
    ring.await_load()
    ring.verify_load()
    ring.write("new")
    ring.verify()
