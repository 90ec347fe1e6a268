"""The decoding of query strings."""

import pytest

from dynamo.frontends.asgi.responses import HttpError
from dynamo.frontends.gateway.parameters import split_query

pytestmark = pytest.mark.thorough


@pytest.mark.parametrize(
    ("query", "expected"),
    [
        (b"key=%FF\xfe%00", {"key": b"\xff\xfe\0"}),
        (b"key=a+b%2B%2541%26;c=%", {"key": b"a b+%41&;c=%"}),
        (b"&after=&&prefix&", {"after": b"", "prefix": b""}),
        (b"w%61it=1&%FF=2", {"wait": b"1", "\ufffd": b"2"}),
    ],
)
def test_a_query_is_decoded_once_and_its_values_stay_bytes(query, expected):
    assert split_query(query) == expected


def test_a_repeated_parameter_is_refused_however_it_is_spelled():
    with pytest.raises(HttpError, match="'w' is given twice"):
        split_query(b"w=&%77=2")
