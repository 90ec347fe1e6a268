"""What a rollback learns about the keys that its source covers."""

import json

from dynamo.operations.bulk.rollback import KeySelection
from dynamo.operations.bulk.rollback_source import RollbackSource


def test_an_export_without_bucket_names_keeps_its_prefix_limit(tmp_path):
    """Without the limit, `--delete-new` would delete the keys that the export left out."""
    markers = {"export_start": True, "export_end": {"keys": 1, "prefix": "cart:"}}
    file = tmp_path / "carts.jsonl"
    file.write_text(json.dumps({"key": "cart:1", "siblings": [1], **markers}) + "\n")
    source = RollbackSource(str(file), KeySelection(b"shop"), 1 << 20)
    assert len(list(source.read(lambda _: None))) == 1
    assert (source.buckets, source.gaps) == ({b"shop"}, [])
    assert "cart:" in source.prefix_limit
