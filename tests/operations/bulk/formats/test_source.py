"""Compressed and encoded files give their records, or an error that names the cause."""

from __future__ import annotations

import bz2
import errno
import gzip
import io
import lzma
import random
from compression import zstd
from contextlib import suppress

import pytest

from dynamo.operations.bulk.formats import DataFileError, ReadOptions, Records, open_records
from dynamo.operations.bulk.formats.source import HEAD_BYTES

pytestmark = pytest.mark.thorough

CSV = "id,name\n7,Zoë\n"
PEOPLE = [{"id": "7", "name": "Zoë"}]
COMPRESSORS = {
    "gz": gzip.compress,
    "bz2": bz2.compress,
    "xz": lzma.compress,
    "zst": lambda data: zstd.compress(data, options={zstd.CompressionParameter.checksum_flag: 1}),
}
each_compression = pytest.mark.parametrize("compress", COMPRESSORS.values(), ids=COMPRESSORS)


class Pipe(io.RawIOBase):
    """A stream that cannot seek, delivers one byte at a time, and may fail at its end."""

    def __init__(self, data: bytes, error: OSError | None = None) -> None:
        self._data, self._error = io.BytesIO(data), error

    def readable(self) -> bool:
        return True

    def readinto(self, buffer) -> int:
        size = self._data.readinto(memoryview(buffer)[:1])
        if not size and self._error:
            raise self._error
        return size


def values(data: bytes | Pipe, **options) -> list[object]:
    stream = io.BytesIO(data) if isinstance(data, bytes) else io.BufferedReader(data)
    return [row.problem or row.value for row in Records(stream, ReadOptions(**options))]


def long_cells() -> list[str]:
    """Return cells that exceed the head of a file even when they are compressed."""
    rng = random.Random(0)
    return [rng.randbytes(HEAD_BYTES // 100).hex() for _ in range(120)]


@each_compression
@pytest.mark.parametrize("name", ["people", "people.csv", "people.csv.gz", "people.csv.zst"])
def test_compression_is_recognised_whatever_the_name(compress, name, tmp_path):
    (tmp_path / name).write_bytes(compress(CSV.encode("utf-16")))
    with open_records(tmp_path / name) as records:
        assert [row.value for row in records] == PEOPLE
        assert records.share == 1


@pytest.mark.parametrize("suffix", COMPRESSORS)
def test_a_plain_file_may_be_named_like_a_compressed_one(suffix, tmp_path):
    (tmp_path / f"people.csv.{suffix}").write_bytes(CSV.encode())
    with open_records(tmp_path / f"people.csv.{suffix}") as records:
        assert [row.value for row in records] == PEOPLE


@each_compression
def test_concatenated_files_are_read_from_a_pipe(compress):
    data = compress(b'{"a":1}\n') + compress(b"") + compress(b'{"a":2}\n')
    assert values(Pipe(data)) == [{"a": 1}, {"a": 2}]
    assert values(Pipe(compress(b""))) == []


@each_compression
def test_a_long_file_is_read_to_its_end_and_reported_if_truncated(compress):
    cells = long_cells()
    data = compress("\n".join(["a", *cells]).encode())
    assert values(data) == [{"a": cell} for cell in cells]
    with pytest.raises(DataFileError, match="truncated or corrupt"):
        values(data[:-20])


@each_compression
def test_truncation_is_reported_at_any_byte(compress):
    data = compress(CSV.encode())
    for size in range(6, len(data)):
        with pytest.raises(DataFileError, match="truncated or corrupt"):
            values(data[:size])


@each_compression
def test_a_corrupt_byte_never_changes_or_drops_records(compress):
    """The decompressors for bzip2 and xz take a corrupt second stream for the end of the file."""
    data = compress(CSV.encode()) + compress(b"8,Ada\n")
    expected = [*PEOPLE, {"id": "8", "name": "Ada"}]
    assert values(data) == expected
    for at in range(6, len(data)):
        with suppress(DataFileError):
            assert values(data[:at] + bytes([data[at] ^ 0x55]) + data[at + 1 :]) == expected, at


@each_compression
def test_a_read_error_is_not_reported_as_corruption(compress):
    data = compress("\n".join(long_cells()).encode())[: HEAD_BYTES + 100]
    with pytest.raises(OSError, match="disk failed"):
        values(Pipe(data, OSError(errno.EIO, "disk failed")))


@each_compression
def test_the_contents_of_a_compressed_file_are_named_if_unsupported(compress):
    with pytest.raises(DataFileError, match="compressed twice"):
        values(gzip.compress(compress(CSV.encode())))
    with pytest.raises(DataFileError, match="Excel workbook"):
        values(compress(b"PK\x03\x04"))


def test_the_output_of_pzstd_is_named():
    frame = zstd.compress(CSV.encode())
    with pytest.raises(DataFileError, match="zstdcat"):
        values(b"P*M\x18\x04\0\0\0" + len(frame).to_bytes(4, "little") + frame)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-32", "utf-32-le", "utf-32-be"])
def test_unicode_is_recognised_despite_the_encoding_option(encoding):
    assert values(CSV.encode(encoding), encoding="cp1252") == PEOPLE


@pytest.mark.parametrize("encoding", ["utf-16-le", "utf-16-be"])
@pytest.mark.parametrize("name", ["имя", "一覧"], ids=["valid UTF-8", "like the other byte order"])
def test_utf_16_that_starts_with_neither_a_mark_nor_latin_text_needs_the_option(encoding, name):
    data = f"{name},id\nАда,7\n".encode(encoding)
    with pytest.raises(DataFileError, match="--encoding utf-16-le"):
        values(data)
    assert values(data, encoding=encoding) == [{name: "Ада", "id": "7"}]


def test_nul_padding_is_not_taken_for_utf_16():
    assert values(b"id,a,b\n7,x\0\0\0,y\0\n") == [{"id": "7", "a": "x\0\0\0", "b": "y\0"}]
    assert values(b"id,a,b\n7,\0,\0\n", encoding="utf-8") == [{"id": "7", "a": "\0", "b": "\0"}]
