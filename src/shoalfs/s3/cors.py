"""CORS: a bucket's rules on which web pages may use it, and the headers that follow from them. Pure.

The first rule that fits a request decides. Rules only instruct browsers: they give no access that a request would not
have without them.
"""

import re
from collections.abc import Mapping, Sequence
from typing import Final

import msgspec

from shoalfs.base.limits import KIB
from shoalfs.s3 import xml
from shoalfs.s3.errors import Code, S3Error

RULES_MAX: Final = 100
BYTES_MAX: Final = 32 * KIB  # of a configuration, so that it fits into an attribute beside others

_METHODS: Final = ("GET", "HEAD", "PUT", "POST", "DELETE")
_LISTS: Final = ("AllowedOrigin", "AllowedMethod", "AllowedHeader", "ExposeHeader")
_ID_MAX: Final = 255
_SECONDS: Final = re.compile(r"[0-9]{1,9}")
_HEADER_NAME: Final = re.compile(r"[!#$%&'+.^_`|~0-9A-Za-z-]+")
_VARY: Final = {"Vary": "Origin, Access-Control-Request-Headers, Access-Control-Request-Method"}


class Rule(msgspec.Struct, frozen=True, omit_defaults=True):
    """Stored as JSON. Each of ``origins`` and ``headers`` may have one "*", which stands for any text."""

    origins: tuple[str, ...]
    methods: tuple[str, ...]
    headers: tuple[str, ...] = ()
    exposed: tuple[str, ...] = ()
    max_age_s: int | None = None
    id: str | None = None


def parse(text: bytes) -> tuple[Rule, ...]:
    """The rules of a CORSConfiguration. Raises S3Error."""
    found = xml.parse(text, "CORSConfiguration").only("CORSRule").children
    if not 0 < len(found) <= RULES_MAX:
        raise S3Error(Code.MalformedXML, f"CORSConfiguration must have 1 to {RULES_MAX} rules.")
    return tuple(_rule(element.only("ID", "MaxAgeSeconds", *_LISTS)) for element in found)


def _rule(element: xml.Element) -> Rule:
    origins, methods, headers, exposed = (
        tuple(one.only().text.strip() for one in element.all(name)) for name in _LISTS
    )
    age, rule_id = element.value("MaxAgeSeconds"), element.value("ID")
    if not origins or not methods:
        raise S3Error(Code.MalformedXML, "A CORSRule needs an AllowedOrigin and an AllowedMethod.")
    if age is not None and not _SECONDS.fullmatch(age.strip()):
        raise S3Error(Code.MalformedXML, "MaxAgeSeconds must be a number.")
    if len(rule_id or "") > _ID_MAX:
        raise S3Error(Code.InvalidRequest, f"The ID of a CORSRule has at most {_ID_MAX} characters.")
    if not set(methods) <= set(_METHODS):
        raise S3Error(Code.InvalidRequest, f"AllowedMethod must be one of {', '.join(_METHODS)}.")
    if any(pattern.count("*") > 1 for pattern in (*origins, *headers)):
        raise S3Error(Code.InvalidRequest, 'AllowedOrigin and AllowedHeader may have one "*" each.')
    if not all(map(_HEADER_NAME.fullmatch, exposed)):
        raise S3Error(Code.InvalidRequest, 'ExposeHeader must be the name of a header, without "*".')
    return Rule(origins, methods, headers, exposed, None if age is None else int(age), rule_id)


def document(rules: Sequence[Rule]) -> bytes:
    content: list[xml.Content] = [
        {
            "ID": rule.id,
            **dict(zip(_LISTS, (rule.origins, rule.methods, rule.headers, rule.exposed), strict=True)),
            "MaxAgeSeconds": rule.max_age_s,
        }
        for rule in rules
    ]
    return xml.document("CORSConfiguration", {"CORSRule": content})


def for_request(rules: Sequence[Rule], origin: str, method: str) -> dict[str, str]:
    """The headers to add to the answer, or to the error, of a request from a page of this origin."""
    if not rules:
        return {}
    return _allowing(rules, origin, method, ()) or dict(_VARY)


def for_preflight(rules: Sequence[Rule], headers: Mapping[str, str]) -> dict[str, str]:
    """The headers of the answer to OPTIONS. Raises S3Error unless a rule allows the request that it announces."""
    origin, method = headers.get("origin"), headers.get("access-control-request-method")
    if not origin or not method:
        raise S3Error(Code.InvalidRequest, "OPTIONS needs the headers Origin and Access-Control-Request-Method.")
    names = [name.strip().lower() for name in headers.get("access-control-request-headers", "").split(",")]
    answer = _allowing(rules, origin, method, [name for name in names if name])
    if not answer:
        raise S3Error(Code.AccessForbidden, details={"Method": method}, headers=_VARY)
    return answer


def _allowing(rules: Sequence[Rule], origin: str, method: str, names: Sequence[str]) -> dict[str, str]:
    for rule in rules:
        if method in rule.methods and _fits(rule.origins, origin) and all(_fits(rule.headers, name) for name in names):
            is_public = "*" in rule.origins
            answer = {
                "Access-Control-Allow-Origin": "*" if is_public else origin,
                "Access-Control-Allow-Credentials": "" if is_public else "true",
                "Access-Control-Allow-Methods": ", ".join(rule.methods),
                "Access-Control-Allow-Headers": ", ".join(names),
                "Access-Control-Expose-Headers": ", ".join(rule.exposed),
                "Access-Control-Max-Age": "" if rule.max_age_s is None else str(rule.max_age_s),
            }
            return {name: value for name, value in answer.items() if value} | _VARY
    return {}


def _fits(patterns: Sequence[str], text: str) -> bool:
    text = text.lower()
    for pattern in patterns:
        head, star, tail = pattern.lower().partition("*")
        if text == head + tail or (star and text.startswith(head) and text[len(head) :].endswith(tail)):
            return True
    return False
