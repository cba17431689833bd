"""XML of answers and requests."""

from urllib.parse import unquote
from xml.etree import ElementTree

import pytest
from hypothesis import given
from hypothesis import strategies as st

from shoalfs.s3 import xml
from shoalfs.s3.errors import Code, S3Error
from shoalfs.s3.messages import Checksum


def test_an_answer_has_elements_by_name():
    content = {"Name": "a&b", "Size": 5, "Done": False, "None": None, "Contents": [{"Key": "<a>"}, {"Key": "b"}]}
    assert xml.document("Result", content) == (
        b'<?xml version="1.0" encoding="UTF-8"?>\n<Result xmlns="http://s3.amazonaws.com/doc/2006-03-01/">'
        b"<Name>a&amp;b</Name><Size>5</Size><Done>false</Done>"
        b"<Contents><Key>&lt;a&gt;</Key></Contents><Contents><Key>b</Key></Contents></Result>"
    )


@given(text=st.text())
def test_text_of_users_stays_text(text):
    read = ElementTree.fromstring(xml.document("Result", {"Key": text}, namespace=False)).findtext("Key")
    assert read is not None
    assert all(a == b or b == "\ufffd" for a, b in zip(text, read, strict=True))
    assert unquote(xml.url_encoded(text), errors="surrogateescape") == text or "\ud800" <= max(text) <= "\udfff"


def test_text_that_is_no_unicode_can_be_answered():
    text = b"a\xff\x01".decode(errors="surrogateescape")
    assert xml.escaped(text) == "a\ufffd\ufffd"
    assert xml.url_encoded(text) == "a%FF%01"


def test_the_keys_to_delete_are_read():
    text = (
        b'<Delete xmlns="http://s3.amazonaws.com/doc/2006-03-01/"><Quiet>true</Quiet>'
        b"<Object><Key> a&amp;&#13; </Key></Object>\n<Object><Key>b</Key><VersionId>1</VersionId></Object></Delete>"
    )
    assert xml.keys_to_delete(text) == (
        [xml.ObjectToDelete(" a&\r ", None, None), xml.ObjectToDelete("b", "1", None)],
        True,
    )


def test_the_parts_of_an_upload_are_read():
    text = (
        b"<CompleteMultipartUpload><Part><PartNumber>1</PartNumber><ETag>&quot;a&quot;</ETag>"
        b"<ChecksumCRC32>AAAAAA==</ChecksumCRC32></Part><Part><ETag>b</ETag><PartNumber>2</PartNumber></Part>"
        b"</CompleteMultipartUpload>"
    )
    assert xml.parts_to_join(text) == [
        xml.RequestedPart(1, "a", Checksum("CRC32", "AAAAAA==")),
        xml.RequestedPart(2, "b", None),
    ]


def test_tags_are_read():
    text = b"<Tagging><TagSet><Tag><Key>a</Key><Value/></Tag><Tag><Key>b</Key><Value>c</Value></Tag></TagSet></Tagging>"
    assert xml.tags(text, 2) == {"a": "", "b": "c"}
    with pytest.raises(S3Error) as told:
        xml.tags(text, 1)
    assert told.value.code is Code.InvalidTag


def test_the_region_of_a_bucket_is_read():
    text = b"<CreateBucketConfiguration><LocationConstraint>eu-west-1</LocationConstraint></CreateBucketConfiguration>"
    assert xml.bucket_region(text) == "eu-west-1"
    assert xml.bucket_region(b"") == ""


BOMB = (
    b'<!DOCTYPE a [<!ENTITY a "aaaaaaaaaa"><!ENTITY b "&a;&a;&a;&a;&a;&a;&a;&a;">]>'
    b"<Delete><Object><Key>&b;</Key></Object></Delete>"
)
FILE = b'<!DOCTYPE a [<!ENTITY a SYSTEM "file:///etc/passwd">]><Delete><Object><Key>&a;</Key></Object></Delete>'


@pytest.mark.parametrize(
    "text",
    [
        b"",
        b"<Delete>",
        b"<Delete></Delete>",
        b"<Other><Object><Key>a</Key></Object></Other>",
        b"<Delete><Object/></Delete>",
        b"<Delete><Object><Key>a</Key><Key>b</Key></Object></Delete>",
        b"<Delete>" + b"<Object><Key>a</Key></Object>" * 1001 + b"</Delete>",
        b"<Delete>" + b"<a>" * 100 + b"</a>" * 100 + b"</Delete>",
        b"<Delete>" + b"<a/>" * 80_000 + b"<Object><Key>a</Key></Object></Delete>",
        b"<Delete><Object><Key>&a;</Key></Object></Delete>",
        b'<?xml version="1.0" encoding="nonsense"?><Delete><Object><Key>a</Key></Object></Delete>',
        b'<?xml version="1.0" encoding="utf-7"?><Delete><Object><Key>a</Key></Object></Delete>',
        BOMB,
        FILE,
    ],
)
def test_wrong_xml_is_refused(text):
    with pytest.raises(S3Error) as told:
        xml.keys_to_delete(text)
    assert told.value.code is Code.MalformedXML


WORDS = [
    "<Delete>",
    "</Delete>",
    "<Object>",
    "</Object>",
    "<Key>",
    "</Key>",
    "a",
    "&#0;",
    "&amp;",
    "<!DOCTYPE a>",
    "<",
    " ",
]


@given(
    text=st.binary(max_size=60)
    | st.lists(st.sampled_from(WORDS), max_size=12).map(lambda words: "".join(words).encode())
)
def test_whatever_comes_is_read_or_refused(text):
    for read in (xml.keys_to_delete, xml.parts_to_join, lambda text: xml.tags(text, 10), xml.bucket_region):
        try:
            read(text)
        except S3Error as error:
            assert error.code is Code.MalformedXML
