"""Validation of the core's settings."""

from dataclasses import dataclass, fields

import pytest

from dynamo.core.base.config import Config


@dataclass(frozen=True, slots=True)
class WithNewSetting(Config):
    new_limit: int = 5


def test_a_setting_can_be_appended() -> None:
    assert WithNewSetting(new_limit=7).new_limit == 7


@pytest.mark.parametrize("name", [x.name for x in fields(WithNewSetting) if x.type in ("int", int)])
def test_each_number_is_validated_wherever_it_is_declared(name: str) -> None:
    with pytest.raises(ValueError, match=f"^{name} must be a whole number, not '1'$"):
        WithNewSetting(**{name: "1"})
    with pytest.raises(ValueError, match=f"^{name} must be at least [01], not -1$"):
        WithNewSetting(**{name: -1})
