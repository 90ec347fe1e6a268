"""Node configuration: each error gets a specific message before anything is opened."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from dynamo.cli.main import main
from dynamo.core.cluster.ring import Member
from dynamo.net.addresses import Address
from dynamo.net.key_files import ClientKey, read_client_key
from dynamo.server.config import ConfigError, Settings, load
from dynamo.server.security.keyring import CLIENT, port_pair

GOOD = """
[node]
name = "n1"
client = "127.0.0.1:7001"
peer = "127.0.0.1:7101"

[cluster]
name = "shop"

[tuning]
probe_ms = 500

[[members]]
name = "n1"
client = "127.0.0.1:7001"
peer = "127.0.0.1:7101"

[[members]]
name = "n2"
client = "127.0.0.1:7002"
peer = "127.0.0.1:7102"
zone = "east"
weight = 2
"""


def settings(tmp_path: Path, text: str = GOOD, **environ: str) -> Settings:
    file = tmp_path / "node.toml"
    file.write_text(text)
    return load(file, environ)


def refusal(tmp_path: Path, text: str = GOOD, **environ: str) -> str:
    with pytest.raises(ConfigError) as caught:
        settings(tmp_path, text, **environ)
    return str(caught.value)


def test_valid_file_loads_with_paths_relative_to_it(tmp_path: Path) -> None:
    loaded = settings(tmp_path)
    assert loaded.name == "n1"
    assert loaded.client == Address("127.0.0.1", 7001)
    assert loaded.data_dir == tmp_path / "n1"
    assert loaded.durability == "fsync"
    assert loaded.config.probe_ms == 500
    assert loaded.members[1] == Member("n2", "127.0.0.1", 7002, 7102, "east", 2)
    assert loaded.label.startswith("shop/")
    assert "1024 partitions" in loaded.label


def test_environment_overrides_the_file(tmp_path: Path) -> None:
    loaded = settings(
        tmp_path,
        DYNAMO_NODE_DURABILITY="memory",
        DYNAMO_NODE_FAULTS="true",
        DYNAMO_NODE_DATA_DIR="elsewhere/n1",
        DYNAMO_CLUSTER_PARTITIONS="64",
        DYNAMO_TUNING_PROBE_MS="700",
        DYNAMO_URL="dynamo://127.0.0.1:9",  # a client setting, which nodes ignore
    )
    assert loaded.durability == "memory"
    assert loaded.faults
    assert loaded.data_dir == tmp_path / "elsewhere" / "n1"
    assert (loaded.config.partitions, loaded.config.probe_ms) == (64, 700)


@pytest.mark.parametrize(
    ("old", "new", "sentence"),
    [
        ('name = "shop"', 'naem = "shop"', "unknown key in [cluster] 'naem'; did you mean 'name'?"),
        ("probe_ms", "prob_ms", "unknown key in [tuning] 'prob_ms'; did you mean 'probe_ms'?"),
        ("zone =", "zones =", "unknown key in [[members]] 'zones'; did you mean 'zone'?"),
        ("[tuning]", "[tunning]", "unknown section 'tunning'; did you mean 'tuning'?"),
        ("probe_ms = 500", 'probe_ms = "5"', "tuning.probe_ms must be a whole number, not '5'"),
        ("probe_ms = 500", "probe_ms = 0.5", "tuning.probe_ms must be a whole number, not 0.5"),
        ("probe_ms = 500", "probe_ms = true", "tuning.probe_ms must be a whole number, not True"),
        ("probe_ms = 500", "probe_ms = 0", "probe_ms must be at least 1, not 0"),
        ('name = "shop"', "partitions = 100", "partitions must be a power of two up to 65536"),
        ('name = "shop"', "w = 4", "w=4 can never be met with n=3: choose 1 to 3"),
        ('name = "shop"', "w = 3", "w=3 can never be met by 2 members: choose 1 to 2"),
        ('name = "shop"', 'name = "a b"', "cluster.name must be 1 to 64 letters, digits"),
        ("weight = 2", "weight = 0", "weight of member n2 must be at least 1"),
        ("weight = 2", 'weight = "2"', "members[2].weight must be a whole number, not '2'"),
        ('peer = "127.0.0.1:7102"', "", "members[2] lacks 'peer'"),
        ("127.0.0.1:7102", "127.0.0.1:7101", "both claim 127.0.0.1:7101"),
        ("127.0.0.1:7102", "127.0.0.2:7102", "must be on the same host"),
        ("127.0.0.1:7002", "7002", "must be host:port, such as 127.0.0.1:7001, not '7002'"),
        ("127.0.0.1:7002", "127.0.0.1:70000", "needs a port from 1 to 65535, not 70000"),
        ("127.0.0.1:7002", "10.0.0.2:7002", "must be on the same host"),
        ("127.0.0.1:7002", "0.0.0.0:7002", "the IPv4 address at which other nodes"),
        ("127.0.0.1:7002", "[::1]:7002", "use the IPv4 address at which"),
        ('name = "n2"', 'name = "n1"', "both claim n1"),
        ("[cluster]", 'durability = "sync"\n[cluster]', "must be one of fsync, interval, memory"),
        ("[cluster]", 'log = "xml"\n[cluster]', "node.log must be one of text, json, not 'xml'"),
        ("[cluster]", "cache_bytes = 512\n[cluster]", "node.cache_bytes must be from 65536"),
        ("[cluster]", "interval_ms = 0\n[cluster]", "node.interval_ms must be at least 1, not 0"),
        ("[cluster]", "requests_per_s = -1\n[cluster]", "must be 0 (no limit) or more, not -1"),
        ("[cluster]", "faults = 1\n[cluster]", "node.faults must be true or false, not 1"),
        ("[cluster]", "[cluster", "is not TOML"),
    ],
)
def test_each_invalid_setting_has_a_specific_message(
    tmp_path: Path, old: str, new: str, sentence: str
) -> None:
    assert old in GOOD
    assert sentence in refusal(tmp_path, GOOD.replace(old, new))


def test_node_must_be_listed_in_members_with_the_same_addresses(tmp_path: Path) -> None:
    other = GOOD.replace('[node]\nname = "n1"', '[node]\nname = "n3"')
    assert refusal(tmp_path, other) == "unknown member in node.name 'n3'; known: n1, n2."
    assert "node.name is missing" in refusal(tmp_path, GOOD.replace('name = "n1"', "", 1))
    moved = GOOD.replace("127.0.0.1:7101", "127.0.0.1:7109", 1)
    assert "[[members]] says 127.0.0.1:7101 for n1" in refusal(tmp_path, moved)
    alone = GOOD[: GOOD.index("[[members]]")]
    assert "no [[members]] and no seeds" in refusal(tmp_path, alone)


# --- A joining node ---------------------------------------------------------------------------

JOINER = """
[node]
name = "n3"
client = "127.0.0.1:7003"
peer = "127.0.0.1:7103"
zone = "west"

[cluster]
name = "shop"
seeds = ["127.0.0.1:7101", "localhost:7102", "127.0.0.1:7103"]
w = 3
"""


def with_secret(tmp_path: Path) -> None:
    if not (tmp_path / "cluster.secret").exists():
        settings(tmp_path)


def test_joining_node_has_seeds_and_no_initial_members(tmp_path: Path) -> None:
    with_secret(tmp_path)
    loaded = settings(tmp_path, JOINER)
    assert loaded.members == []
    assert loaded.seeds == ["127.0.0.1:7101", "127.0.0.1:7102"]  # excluding itself
    assert loaded.me == Member("n3", "127.0.0.1", 7003, 7103, "west")
    assert loaded.cluster == settings(tmp_path).cluster


def test_seeds_of_an_initial_member_are_the_other_members(tmp_path: Path) -> None:
    loaded = settings(tmp_path)
    assert loaded.me is loaded.members[0]
    assert loaded.seeds == ["127.0.0.1:7102"]


def test_seeds_from_the_command_line_or_environment_override_the_file(tmp_path: Path) -> None:
    with_secret(tmp_path)
    loaded = settings(tmp_path, JOINER, DYNAMO_CLUSTER_SEEDS="127.0.0.1:7105, 127.0.0.1:7106")
    assert loaded.seeds == ["127.0.0.1:7105", "127.0.0.1:7106"]
    assert load(tmp_path / "node.toml", {}, join=["127.0.0.1:7107"]).seeds == ["127.0.0.1:7107"]
    bare = JOINER.replace("seeds =", "# seeds =")
    (tmp_path / "node.toml").write_text(bare)
    assert load(tmp_path / "node.toml", {}, join=["127.0.0.1:7107"]).members == []


def test_joining_node_never_creates_a_cluster_secret(tmp_path: Path) -> None:
    """That secret would belong to a different ring, and every peer would reject the
    node's frames.
    """
    wrong = refusal(tmp_path, JOINER)
    assert f"there is no secret file {tmp_path}/cluster.secret: copy it from a node" in wrong
    assert not (tmp_path / "cluster.secret").exists()
    assert load(tmp_path / "node.toml", {}, make=False).cluster.secret == b""


@pytest.mark.parametrize(
    ("old", "new", "sentence"),
    [
        ("w = 3", "w = 4", "w=4 can never be met with n=3: choose 1 to 3"),
        ("127.0.0.1:7101", "127.0.0.1:", "a seed must be host:port, such as"),
        ("127.0.0.1:7101", "10.0.0.1:7101", "give all nodes loopback addresses, or none"),
        ('"127.0.0.1:7101", "localhost:7102", ', "", "the only seed is this node itself"),
        ('["127.0.0.1:7101", "localhost:7102", "127.0.0.1:7103"]', '"127.0.0.1:7101"',
         'cluster.seeds must be a list, such as ["127.0.0.1:7101"], not \'127.0.0.1:7101\''),
        ('"127.0.0.1:7103"\nzone', '"127.0.0.1:7003"\nzone', "two ports of the same host"),
    ],
)  # fmt: skip
def test_each_invalid_join_setting_has_a_specific_message(
    tmp_path: Path, old: str, new: str, sentence: str
) -> None:
    assert old in JOINER
    assert sentence in refusal(tmp_path, JOINER.replace(old, new))


def test_members_and_seeds_are_mutually_exclusive(tmp_path: Path) -> None:
    both = GOOD.replace("[tuning]", 'seeds = ["127.0.0.1:7109"]\n[tuning]')
    assert "both [[members]] and seeds are set" in refusal(tmp_path, both)
    (tmp_path / "node.toml").write_text(GOOD)
    with pytest.raises(ConfigError, match="both"):
        load(tmp_path / "node.toml", {}, join=["127.0.0.1:7109"])


def test_zone_of_an_initial_member_must_match_the_member_list(tmp_path: Path) -> None:
    other = GOOD.replace("[cluster]", 'zone = "west"\n[cluster]')
    assert "node.zone is 'west', but [[members]] says '' for n1" in refusal(tmp_path, other)
    same = GOOD.replace('7101"\n\n[[', '7101"\nzone = "west"\n\n[[').replace(
        "[cluster]", 'zone = "west"\n[cluster]'
    )
    assert settings(tmp_path, same).me.zone == "west"


def test_invalid_environment_variable_is_named(tmp_path: Path) -> None:
    wrong = refusal(tmp_path, DYNAMO_NODE_DURABILTY="fsync")
    assert "'DYNAMO_NODE_DURABILTY'; did you mean 'DYNAMO_NODE_DURABILITY'?" in wrong
    wrong = refusal(tmp_path, DYNAMO_TUNING_PROBE_MS="soon")
    assert wrong == "DYNAMO_TUNING_PROBE_MS must be a whole number, not 'soon'"
    wrong = refusal(tmp_path, DYNAMO_NODE_FAULTS="yes")
    assert wrong == "DYNAMO_NODE_FAULTS must be true or false, not 'yes'"
    assert "use the IPv4 address" in refusal(tmp_path, DYNAMO_NODE_CLIENT="0.0.0.0:7001")


def test_missing_or_binary_config_file_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="there is no configuration file"):
        load(tmp_path / "none.toml", {})
    (tmp_path / "raw.toml").write_bytes(b"\xff\xfe\x00")
    with pytest.raises(ConfigError, match="is not TOML"):
        load(tmp_path / "raw.toml", {})


# --- Non-loopback addresses and authentication ------------------------------------------------


def test_non_loopback_node_requires_authentication_or_insecure(tmp_path: Path) -> None:
    wide = GOOD.replace("127.0.0.1", "10.0.0.1")
    wrong = refusal(tmp_path, wide)
    assert "n1 has no authentication, and 10.0.0.1 can be reached from other machines" in wrong
    assert "\n  dynamo config init secured --hosts 10.0.0.1,10.0.0.1\n" in wrong
    loaded = load(tmp_path / "node.toml", {}, insecure=True)
    assert (str(loaded.peer), loaded.auth_mode) == ("10.0.0.1:7101", "open")
    assert settings(tmp_path).auth_mode == "loopback"


def founded(tmp_path: Path) -> Path:
    """Initialize a ring with authentication, and return the configuration file of n1."""
    argv = ["config", "init", str(tmp_path / "ring"), "--hosts", "10.0.0.1,10.0.0.2"]
    assert main(argv) == 0
    return tmp_path / "ring" / "n1.toml"


def test_secure_init_creates_a_key_for_each_node_and_an_admin(tmp_path: Path) -> None:
    first = load(founded(tmp_path), {})
    second = load(tmp_path / "ring" / "n2.toml", {})
    assert first.ring_keys == second.ring_keys
    assert list(first.ring_keys) == ["n1", "n2", "admin"]
    assert first.ring_keys["n2"].publics == (second.key.public,)
    assert first.auth_mode == "keys"


@pytest.mark.parametrize(
    ("old", "new", "sentence"),
    [
        ('key_file = "n1.key"', "", "set node.key_file"),
        ('"n1.key"', '"n2.key"', "n2.key is the key of n2, but this node is n1"),
        ('"n1.key"', '"n1.toml"', "may be read or written by others"),
        ('"n1.key"', '"cluster.secret"', "is not a key file"),
        ('"n1.key"', '"none.key"', "cannot read the access key of n1"),
        ("admin_key = ", "# ", "cluster.admin_key must be a public key, 40 characters long"),
    ],
)
def test_each_invalid_key_setting_has_a_specific_message(
    tmp_path: Path, old: str, new: str, sentence: str
) -> None:
    file = founded(tmp_path)
    text = file.read_text()
    assert old in text
    file.write_text(text.replace(old, new))
    with pytest.raises(ConfigError, match=sentence):
        load(file, {}, insecure=True)


def test_node_with_authentication_never_creates_a_cluster_secret(tmp_path: Path) -> None:
    """Each machine would create a different one."""
    file = founded(tmp_path)
    (file.parent / "cluster.secret").unlink()
    with pytest.raises(ConfigError, match="there is no secret file"):
        load(file, {})


def test_renewing_the_secret_keeps_the_ring_identity_and_client_keys(tmp_path: Path) -> None:
    file = founded(tmp_path)
    admin, secret = file.parent / "admin.key", file.parent / "cluster.secret"
    before, key = load(file, {}), read_client_key(admin)
    assert main(["keys", "renew", str(secret), str(admin)]) == 0
    after = load(file, {})
    assert after.label == before.label
    assert after.cluster.secret != before.cluster.secret
    server = port_pair(after.cluster.secret, CLIENT).public
    assert read_client_key(admin) == ClientKey("admin", key.pair, server)
    assert secret.stat().st_mode & 0o777 == 0o600


# --- The secret -------------------------------------------------------------------------------


def test_the_first_node_makes_the_secret_and_all_share_it(tmp_path: Path) -> None:
    first = settings(tmp_path)
    file = tmp_path / "cluster.secret"
    assert file.stat().st_mode & 0o777 == 0o600
    again = settings(tmp_path)
    assert again.cluster == first.cluster
    assert len(first.cluster.tag) == 8
    assert sorted(p.name for p in tmp_path.iterdir()) == ["cluster.secret", "node.toml"]
    file.unlink()
    other = settings(tmp_path)
    assert other.cluster.tag != first.cluster.tag
    assert other.label != first.label


def test_secret_does_not_appear_in_repr(tmp_path: Path) -> None:
    loaded = settings(tmp_path)
    shown = repr(loaded) + str(loaded) + repr(loaded.cluster) + str(loaded.cluster)
    assert repr(loaded.cluster.secret)[2:-1] not in shown
    assert loaded.cluster.secret.hex() not in shown


def test_a_secret_that_others_may_read_is_refused(tmp_path: Path) -> None:
    settings(tmp_path)
    os.chmod(tmp_path / "cluster.secret", 0o640)
    assert "run chmod 600" in refusal(tmp_path)


@pytest.mark.parametrize("text", ["", "{}", "[1]", '{"id": "x", "secret": "00"}', '{"id": 5}'])
def test_malformed_secret_file_is_rejected(tmp_path: Path, text: str) -> None:
    file = tmp_path / "cluster.secret"
    file.write_text(text)
    file.chmod(0o600)
    assert "is not a secret file: copy it from another member" in refusal(tmp_path)


def test_failure_to_create_the_secret_file_is_reported(tmp_path: Path) -> None:
    text = GOOD.replace('name = "shop"', 'secret_file = "no/such/place"')
    assert "cannot create the secret file" in refusal(tmp_path, text)
