"""The large objects that every step uses keep all their attributes in slots.

Their `__dict__` exists only so that tests can replace methods.
"""

import pytest

from tests.support.rings.manual.base import ManualRing

pytestmark = pytest.mark.thorough


def test_a_node_and_its_failure_detector_list_all_their_attributes_as_slots():
    node = ManualRing(3).nodes["n1"]
    assert (vars(node), vars(node.detector)) == ({}, {})
