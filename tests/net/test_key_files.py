"""Secret files are private, are not overwritten by accident, and never appear in errors."""

import pytest

from dynamo.net.key_files import SecretFileError, read_client_key, read_secret, write_secret


def test_a_secret_is_replaced_only_on_request(tmp_path):
    file = tmp_path / "key"
    assert write_secret(file, {"secret": "a"})
    assert not write_secret(file, {"secret": "b"})
    assert read_secret(file, ("secret",)) == {"secret": "a"}
    assert write_secret(file, {"secret": "b"}, replace=True)
    assert read_secret(file, ("secret",)) == {"secret": "b"}


def test_a_client_key_is_read_unless_other_users_have_access(tmp_path):
    file = tmp_path / "key"
    write_secret(file, {"name": "app", "public": "p" * 40, "secret": "s" * 40, "server": "r" * 40})
    key = read_client_key(file)
    assert (key.name, key.pair.secret, key.server) == ("app", "s" * 40, "r" * 40)
    file.chmod(0o644)
    with pytest.raises(SecretFileError):
        read_client_key(file)


def test_an_edited_key_file_is_reported_with_the_position_but_not_the_content(tmp_path):
    file = tmp_path / "key"
    file.touch(0o600)
    file.write_text('{\n"secret": "s3cr3t",\n}')
    with pytest.raises(SecretFileError, match=r"not valid JSON at line [23]") as raised:
        read_secret(file, ("secret",))
    assert "s3cr3t" not in str(raised.value)
