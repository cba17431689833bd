"""Files of credentials that would keep their parser busy for minutes."""

import pytest

from shoalfs.chunkserver.objects.bucket import StoreAway
from shoalfs.chunkserver.objects.credentials import ini_section

TEXTS = {
    "more than 10000 lines": "x\n" * 400_000,
    "line 2 has more than": "a" + " " * 900_000 + "b",
    "line 2: expected lines": ("a" + " " * 16_000 + "b\n") * 60,
}


@pytest.mark.parametrize("words", TEXTS)
def test_oversized_credentials_are_refused(tmp_path, words):
    (path := tmp_path / "credentials").write_text(f"[default]\n{TEXTS[words]}")
    with pytest.raises(StoreAway, match=words):
        ini_section(str(path), "default")
