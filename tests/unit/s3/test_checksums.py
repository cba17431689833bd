"""Checksums, against those of botocore."""

from base64 import b64decode, b64encode
from hashlib import sha256

import pytest
from botocore import httpchecksum
from hypothesis import given
from hypothesis import strategies as st

from shoalfs.s3 import checksums
from shoalfs.s3.errors import Code, S3Error
from shoalfs.s3.messages import Checksum


def checksum(algorithm: str, *pieces: bytes) -> Checksum:
    whole = checksums.ALGORITHMS[algorithm].new()
    for piece in pieces:
        whole.update(memoryview(piece))
    return checksums.of_digest(algorithm, whole.digest())


@pytest.mark.parametrize("algorithm", sorted(set(checksums.ALGORITHMS) - {"MD5"}))
def test_checksums_are_those_of_botocore(algorithm):
    theirs = httpchecksum._CHECKSUM_CLS[algorithm.lower()]()
    theirs.update(b"some bytes, ")
    theirs.update(b"and more")
    assert checksum(algorithm, b"some ", b"bytes, and more").value == theirs.b64digest()


@given(parts=st.lists(st.binary(max_size=30), min_size=1, max_size=5))
def test_the_crc_of_a_whole_follows_from_those_of_its_parts(parts):
    for algorithm in ("CRC32", "CRC32C", "CRC64NVME"):
        known = [(checksum(algorithm, part), len(part)) for part in parts]
        assert checksums.of_whole(known) == checksum(algorithm, *parts)


def test_composite_checksum_is_that_of_digests_and_their_number():
    parts = [checksum("SHA256", b"a"), checksum("SHA256", b"b")]
    digest = sha256(sha256(b"a").digest() + sha256(b"b").digest()).digest()
    assert checksums.composite(parts) == Checksum("SHA256", b64encode(digest).decode() + "-2")


def test_hash_of_a_whole_does_not_follow_from_its_parts():
    with pytest.raises(S3Error):
        checksums.of_whole([(checksum("SHA256", b"a"), 1)])


def test_the_headers_of_a_request_have_one_checksum():
    headers = {"x-amz-checksum-crc32": "AAAAAA==", "x-amz-checksum-type": "FULL_OBJECT", "x-amz-meta-a": "b"}
    assert checksums.sent(headers) == Checksum("CRC32", "AAAAAA==")
    assert checksums.sent({"x-amz-checksum-mode": "ENABLED"}) is None


@pytest.mark.parametrize(
    ("headers", "code"),
    [
        (
            {"x-amz-checksum-crc32": "AAAAAA==", "x-amz-checksum-sha1": b64encode(bytes(20)).decode()},
            Code.InvalidRequest,
        ),
        ({"x-amz-checksum-crc16": "AAA="}, Code.InvalidRequest),
        ({"x-amz-checksum-crc32": "AAAA"}, Code.BadDigest),
        ({"x-amz-checksum-crc32": "?"}, Code.BadDigest),
        ({"x-amz-checksum-crc32": "ä"}, Code.BadDigest),
    ],
)
def test_wrong_checksums_are_refused(headers, code):
    with pytest.raises(S3Error) as told:
        checksums.sent(headers)
    assert told.value.code is code


@given(value=st.text(max_size=30))
def test_content_md5_is_a_digest_or_refused(value):
    try:
        digest = checksums.content_md5({"content-md5": value})
    except S3Error as error:
        assert error.code is Code.InvalidDigest
    else:
        assert digest == b64decode(value)
        assert len(digest) == 16
