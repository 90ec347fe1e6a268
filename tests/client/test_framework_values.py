"""Pydantic models, rendered templates and the opt-in pickle codec."""

from __future__ import annotations

import math
from dataclasses import dataclass
from datetime import UTC, datetime
from enum import Enum
from pathlib import Path
from typing import Any

import pydantic
import pytest
from django.utils.safestring import SafeString
from markupsafe import Markup

import dynamo
from dynamo.testing import FakeClient

pytestmark = pytest.mark.thorough


class Colour(Enum):
    RED = "red"


class User(pydantic.BaseModel):
    name: str = pydantic.Field(alias="userName")
    joined: datetime = datetime(2020, 1, 2, tzinfo=UTC)
    friends: list[User] = []


class Strict(pydantic.BaseModel, strict=True, extra="forbid"):
    colour: Colour = Colour.RED
    url: pydantic.HttpUrl = pydantic.HttpUrl("https://example.org/")
    size: int = pydantic.Field(1, serialization_alias="Size")


class Blob(pydantic.BaseModel):
    data: bytes = b"\xff"
    score: float = math.nan
    colour: Colour = Colour.RED
    path: Path = Path("a/b")
    password: pydantic.SecretStr | None = None


@dataclass
class Team:
    lead: User


ADA = User(userName="Ada", friends=[User(userName="Eve")])


@pytest.mark.parametrize("codec", ["auto", "json", "pickle"])
@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (User, ADA),
        (dict[str, list[User]], {"a": [ADA]}),
        (User | None, None),
        (Team, Team(ADA)),
        (Strict, Strict(size=2)),
    ],
)
def test_models_round_trip(codec: str, kind: Any, value: Any) -> None:
    bucket = FakeClient().bucket("b", kind, codec)
    bucket["k"] = value
    assert bucket["k"] == value


def test_a_model_is_stored_only_if_it_reads_back_equal() -> None:
    blobs: Any = FakeClient().bucket("b", Blob)
    blobs["k"] = {}
    for value in (5, {"score": "high"}, {"password": "secret"}, ADA):
        with pytest.raises(dynamo.CodecError):
            blobs["k"] = value
    assert repr(blobs["k"]) == repr(Blob())


@pytest.mark.parametrize("codec", ["auto", "json", "utf8"])
@pytest.mark.parametrize("kind", [SafeString, Markup])
def test_rendered_templates_are_stored_as_str(codec: str, kind: Any) -> None:
    kv = FakeClient(codec=codec)
    kv["k"] = kind("<p>")
    assert (type(kv["k"]), kv["k"]) == (str, "<p>")
    if codec != "utf8":
        kv["k"] = {kind("a"): [kind("<p>")]}
        assert kv["k"] == {"a": ["<p>"]}


class CreatesFile:
    def __init__(self, path: Path) -> None:
        self.path = path

    def __reduce__(self) -> Any:
        return Path.touch, (self.path,)


def test_only_a_bucket_that_opted_in_unpickles(tmp_path: Path) -> None:
    kv, path = FakeClient(), tmp_path / "unpickled"
    pickled = kv.bucket("default", codec="pickle")
    pickled["k"] = CreatesFile(path)
    for read in (kv.get, kv.read, kv.pop, lambda key: list(kv.scan(key))):
        with pytest.raises(dynamo.CodecError):
            read("k")
    with pytest.raises(dynamo.CodecError):
        pickled.bucket("default").get("k")
    assert kv.touch("k", 60)
    assert not path.exists()
    pickled.get("k")
    assert path.exists()


def test_opting_in_on_the_client_covers_its_buckets() -> None:
    bucket = FakeClient(codec="pickle").bucket("b")
    bucket["k"] = range(3)
    assert bucket["k"] == range(3)
