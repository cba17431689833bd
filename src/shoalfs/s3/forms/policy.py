"""The signature and the policy of a form. Pure.

The signature covers only the policy: base64 of a JSON document with an end of validity and conditions on the fields.
So every field must be named by a condition. Names of fields are in lower case.
See docs.aws.amazon.com, "POST Policy".
"""

import base64
import hmac
import re
from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Final, NamedTuple

import msgspec

from shoalfs.s3 import signatures
from shoalfs.s3.errors import Code, S3Error

_NOT_IN_POLICY: Final = ("policy", "x-amz-signature", "signature", "awsaccesskeyid")
_IGNORED: Final = "x-ignore-"
_NUMBER: Final = re.compile(r"[0-9]{1,19}")


class FormClaim(NamedTuple):
    """What a form says of its signature. ``scope`` is empty for version 2, which boto3 uses by default."""

    access_key: str
    scope: str
    signature: str


class Sizes(NamedTuple):
    """How many bytes the file may have."""

    least: int = 0
    most: int = 1 << 63


class _Document(msgspec.Struct, forbid_unknown_fields=True):
    expiration: str
    conditions: list[dict[str, str | int] | tuple[str, str | int, str | int]]


def claim(fields: Mapping[str, str]) -> FormClaim:
    """Return who claims to have signed a form. Raises S3Error if the form is not signed."""
    if "policy" not in fields:
        raise S3Error(Code.AccessDenied, "The form has no policy: there are no uploads without a key.")
    if "x-amz-signature" not in fields:
        return FormClaim(_needed(fields, "awsaccesskeyid"), "", _needed(fields, "signature"))
    if _needed(fields, "x-amz-algorithm") != signatures.ALGORITHM:
        raise _bad_field(f"x-amz-algorithm must be {signatures.ALGORITHM}")
    access_key, scope = signatures.credential(_needed(fields, "x-amz-credential"), _bad_field)
    if _needed(fields, "x-amz-date")[:8] != scope[:8]:
        raise _bad_field("x-amz-credential has another date than x-amz-date")
    return FormClaim(access_key, scope, fields["x-amz-signature"])


def _needed(fields: Mapping[str, str], name: str) -> str:
    if name not in fields:
        raise _bad_field(f"the field {name} must come before the file")
    return fields[name]


def _bad_field(what: str) -> S3Error:
    return S3Error(Code.InvalidArgument, f"The signature of the form cannot be read: {what}.")


def verify(claimed: FormClaim, secret: str, fields: Mapping[str, str], now: float) -> Sizes:
    """Verify a form, and return the sizes that it allows.

    Raises S3Error unless the policy was signed with ``secret``, is valid at ``now``, and allows these fields.
    """
    signed = fields["policy"].encode()
    if claimed.scope:
        wanted = hmac.digest(signatures.signing_key(secret, claimed.scope), signed, "sha256").hex()
    else:
        wanted = base64.b64encode(hmac.digest(secret.encode(), signed, "sha1")).decode()
    if not signatures.same(wanted, claimed.signature):
        raise S3Error(Code.SignatureDoesNotMatch)
    try:
        document = msgspec.json.decode(base64.b64decode(b"".join(signed.split()), validate=True), type=_Document)
        end = datetime.fromisoformat(document.expiration)
        end_s = (end if end.tzinfo else end.replace(tzinfo=UTC)).timestamp()
    except (ValueError, OverflowError, RecursionError, msgspec.DecodeError) as error:
        raise S3Error(Code.InvalidPolicyDocument, f"The policy cannot be read: {error}.") from error
    if end_s < now:
        raise S3Error(Code.AccessDenied, "The policy has expired.", details=signatures.server_time(now))
    return _check(document, fields)


def _check(document: _Document, fields: Mapping[str, str]) -> Sizes:
    sizes, named = Sizes(), set(_NOT_IN_POLICY)
    for entry in document.conditions:
        conditions = (
            [("eq", f"${name}", value) for name, value in entry.items()] if isinstance(entry, dict) else [entry]
        )
        for kind, first, second in conditions:
            if kind.lower() == "content-length-range":
                sizes = Sizes(max(sizes.least, _size(first)), min(sizes.most, _size(second)))
            else:
                named.add(_check_field(kind.lower(), str(first).lower(), str(second), fields))
    if extra := sorted(name for name in fields.keys() - named if not name.startswith(_IGNORED)):
        raise S3Error(Code.AccessDenied, f"The policy has no condition on these fields: {', '.join(extra)}.")
    return sizes


def _size(value: str | int) -> int:
    if not _NUMBER.fullmatch(str(value)):
        raise S3Error(Code.InvalidPolicyDocument, "content-length-range needs two numbers of bytes.")
    return int(value)


def _check_field(kind: str, variable: str, wanted: str, fields: Mapping[str, str]) -> str:
    """Check one condition of a policy, and return the name of its field. One that is missing counts as empty."""
    if kind not in ("eq", "starts-with") or not variable.startswith("$"):
        raise S3Error(Code.InvalidPolicyDocument, f"The policy has an unknown condition: {kind} {variable}.")
    name = variable[1:]
    value = fields.get(name, "")
    values = [one.strip() for one in value.split(",")] if name == "content-type" else [value]  # browsers use the last
    if not (value == wanted if kind == "eq" else all(one.startswith(wanted) for one in values)):
        raise S3Error(Code.AccessDenied, f"A condition of the policy does not hold: {kind} {variable} {wanted}.")
    return name
