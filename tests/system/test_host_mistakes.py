"""No single mistake with `dynamo hosts` costs the ring. The nodes are real, on stand-in hosts."""

from __future__ import annotations

import json
import re

import pytest

from tests.support.docs.pages import THREE_HOSTS
from tests.support.docs.procedures import steps
from tests.support.hosts.deployment import FIRST, FIRST_URL, Deployment
from tests.support.hosts.deployment import ring as ring

pytestmark = [pytest.mark.net, pytest.mark.heavy, pytest.mark.timeout(900)]


def process_ids(ring: Deployment) -> set[str]:
    return {unit.read_text() for unit in ring.folder.glob("hosts/*/*.unit")}


def test_mistakes_stop_no_node_and_replace_no_working_file(ring: Deployment) -> None:
    ring.create()
    ring.run("dynamo backup saved --fetch; cp -a prod good")
    processes = process_ids(ring)
    ring.run("dynamo hosts start prod/*.toml")
    ring.run("dynamo hosts add prod/n2.toml")
    for arguments, code in {
        "restart --url ''": 2,
        "restart ''": 8,
        "restart n1@10.0.0.2": 8,
        "start ''": 2,
        "upgrade ''": 2,
        "restore saved ''": 2,
        "restore saved prod": 8,
        "restore missing prod": 8,
    }.items():
        ring.run(f"dynamo hosts {arguments}", code)

    for edit in ('s/^name = "dynamo"/name = "other"/', "s/^w = .*/w = 3/"):
        ring.run(f"sed -i '{edit}' prod/n2.toml")
        assert "would reject n2" in ring.run("dynamo hosts start prod/n2.toml", code=8)
        ring.run("env -u DYNAMO_URL dynamo hosts start prod/n2.toml", code=8)
        ring.run("cp good/n2.toml prod")
    ring.run("sed -i 's/^data_dir.*/data_dir = \"other\"/' prod/n2.toml")
    ring.run("dynamo hosts start prod/n2.toml", code=8)
    ring.run("dynamo hosts start prod/n2.toml --skip files")
    assert "n2 would not start again" in ring.run("dynamo hosts restart", code=8)
    ring.run("cp good/n2.toml prod; dynamo hosts start prod/n2.toml")
    ring.run("dynamo hosts restart n2 --dry-run")

    ring.kill("n3")
    ring.await_down("n3")
    ring.run("dynamo hosts restart n2 --skip health", code=5)
    assert process_ids(ring) == processes
    ring.run("dynamo hosts start prod/n3.toml")
    ring.await_health()
    ring.verify(*FIRST)


def test_an_outdated_directory_does_not_reinstall_a_revoked_key(ring: Deployment) -> None:
    ring.create()
    ring.run("dynamo config init --join prod/n1.toml --members n3; mv prod/n3.key revoked.key")
    ring.run("dynamo keys rotate n3 --out prod/n3.key")
    ring.run("dynamo hosts start prod/n3.toml && dynamo hosts restart n3")
    assert (ring.home("n3") / "n3.key").read_text() == (ring.folder / "prod/n3.key").read_text()
    ring.run("dynamo keys revoke n3 --old; mv prod/n3.key valid.key; cp revoked.key prod/n3.key")
    ring.await_health()
    for prefix in ("", "env -u DYNAMO_URL -u DYNAMO_KEY"):  # the second asks the peer ports
        ring.repeat(f"{prefix} dynamo hosts start prod/n3.toml --dry-run 2>&1 | grep rejects")
        printed = ring.run(f"{prefix} dynamo hosts start prod/n3.toml --json")
        assert "rejects" in json.loads(printed.splitlines()[0])["warning"]
        assert (ring.home("n3") / "n3.key").read_text() == (ring.folder / "valid.key").read_text()
    ring.run("dynamo hosts restart n3")
    ring.verify(*FIRST)


def test_nodes_start_one_at_a_time_and_an_old_directory_creates_no_second_ring(
    ring: Deployment,
) -> None:
    ring.follow(steps(THREE_HOSTS, "2. Configure"))
    ring.run("cp -a prod old")
    ring.use(FIRST_URL)
    ring.run("export DYNAMO_KEY=prod/admin.key")
    for name in ("n2", "n3"):
        assert "Warning" not in ring.run(f"dynamo hosts start prod/{name}.toml")
    ring.repeat("dynamo put tea green")
    assert "Warning" not in ring.run("dynamo hosts start prod/n1.toml")
    ring.await_health()
    assert ring.run("find prod hosts -name '*.permit*'") == ""

    # Only the response of n3 shows that the ring exists, because its host denies the login.
    start = "cp -a old copy && env -u DYNAMO_URL dynamo hosts start copy/n1.toml copy/n2.toml"
    ring.destroy_hosts("n1", "n2")
    ssh = ring.folder / "bin/ssh"
    working = ssh.read_text()
    ssh.write_text(working.replace("\n", '\ncase $* in *" 10.0.0.3 "*) exit 255 ;; esac\n', 1))
    assert "created earlier" in ring.run(start)
    ssh.write_text(working)
    ring.await_health()
    assert ring.run("dynamo get tea --r all") == "green\n"

    ring.kill(*FIRST)
    ring.run("rm -r copy hosts/*/var/lib/dynamo/*")  # as if these were unmounted volumes
    warning = " ".join(ring.run(f"{start} copy/n3.toml").split())
    assert ring.run("find copy hosts -name '*.permit*'") == ""
    ring.run("dynamo put tea black --timeout 1s", code=3)
    (bootstrap,) = re.findall(r"/opt/dynamo/bin/dynamo node bootstrap -c \S+toml", warning)
    ring.run(f"ssh root@10.0.0.1 {bootstrap}")
    ring.await_health()
    ring.run("dynamo get tea", code=4)
