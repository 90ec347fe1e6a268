"""Configuration files are generated without the command line."""

import pytest

from dynamo.admin.connection import AdminConnection
from dynamo.operations.configfiles.addresses import HOST, PlacementError
from dynamo.operations.configfiles.joining import write_joiners
from dynamo.operations.configfiles.new_ring import write_new_ring
from dynamo.server.config import load


def write_two_nodes(directory, peer_port):
    options = {"force": False, "auth": None, "name": "shop", "durability": None}
    ports = {"client_port": 8001, "peer_port": peer_port}
    return write_new_ring(
        AdminConnection(None, None), directory, hosts=[HOST] * 2, **options, **ports
    )


def test_a_joining_node_continues_the_names_and_ports_of_the_ring(tmp_path, capsys):
    write_two_nodes(tmp_path, peer_port=8101)
    options = {"force": False, "hosts": [HOST], "client_port": None, "peer_port": None, "zone": ""}
    (file,) = write_joiners(
        AdminConnection(None, None), None, tmp_path / "n1.toml", **options
    ).files
    settings = load(file, {}, make=False)
    assert (settings.name, settings.client.port, settings.cluster.name) == ("n3", 8003, "shop")
    assert f"{HOST}:8101" in settings.seeds
    assert capsys.readouterr() == ("", "")


def test_overlapping_ports_are_rejected_before_any_file_is_written(tmp_path):
    with pytest.raises(PlacementError):
        write_two_nodes(tmp_path, peer_port=8002)
    assert not any(tmp_path.iterdir())
