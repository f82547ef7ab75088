"""Configuration files and host lists as Windows and people save them."""

import pytest

from raftd.base.bounded_read import decode
from raftd.base.text_files import split_list


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_toml_honours_a_byte_order_mark(encoding: str) -> None:
    assert decode('a = "é"\r\n'.encode(encoding), dict[str, str], toml=True) == {"a": "é"}


def test_toml_in_a_legacy_encoding_names_the_line() -> None:
    with pytest.raises(ValueError, match=r"line 2 .* save the file as UTF-8"):
        decode('a = "b"\nc = "é"\n'.encode("cp1252"), dict[str, str], toml=True)


@pytest.mark.parametrize(
    "text", ["m1,me@m2:7", "m1, me@m2:7", "m1 me@m2:7", "\ufeff# farm\r\nm1\t# GPU\r\n#m3\r\nme@m2:7\r"]
)
def test_hosts_are_separated_by_commas_or_whitespace(text: str) -> None:
    assert split_list(text) == ["m1", "me@m2:7"]
