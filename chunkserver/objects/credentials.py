"""Finds the credentials for an object store, each time that they are needed, so that renewed ones are used at once.

For S3 the first of these that there is:

1. ``credentials_file`` of the configuration, in the format of ``~/.aws/credentials``
2. ``AWS_ACCESS_KEY_ID``, ``AWS_SECRET_ACCESS_KEY`` and ``AWS_SESSION_TOKEN``
3. ``AWS_SHARED_CREDENTIALS_FILE``, or ``~/.aws/credentials``
4. the address in ``AWS_CONTAINER_CREDENTIALS_FULL_URI``, as containers have it
5. the instance metadata service, if ``AWS_EC2_METADATA_SERVICE_ENDPOINT`` says where it is

In files the section is that of ``AWS_PROFILE``, or ``default``. No address is ever asked that the environment does not
name. Secrets are handed to the client of the store only; no error text has one in it.

botocore 1.43 has this chain too, but takes 31 MiB on disk, and 14 MiB and 125 ms in each process. Nothing else here
needs it, and files of other stores would still need :func:`ini_section`.
"""

import configparser
import http.client
import os
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from typing import Any, Final
from urllib.parse import urlsplit

import msgspec

from shoalfs.base.user_files import read_text
from shoalfs.chunkserver.objects.bucket import StoreAway

_INI_LINES_MAX: Final = 10_000
_INI_LINE_CHARS_MAX: Final = 16_384  # a session token has a few thousand
_ASK_S: Final = 5.0
_AGAIN: Final = timedelta(minutes=10)  # after this time files are read again
_ANSWER_BYTES_MAX: Final = 1 << 16


@dataclass(frozen=True)
class Keys:
    """Credentials for an object store. At ``expires_at`` they have to be looked up again."""

    access_key_id: str
    secret_access_key: str = field(repr=False)
    token: str | None = field(repr=False)
    expires_at: datetime


class _Answer(msgspec.Struct, frozen=True, rename="pascal"):
    access_key_id: str
    secret_access_key: str
    expiration: datetime
    token: str | None = None


def aws_keys(environment: Mapping[str, str], credentials_file: str) -> Keys:
    """Find the keys for S3. Raises StoreAway if there are none, with where they were looked for."""
    profile = environment.get("AWS_PROFILE") or "default"
    if credentials_file:
        found = _in_file(credentials_file, profile)
        if found is None:
            raise StoreAway(f"{credentials_file}: no aws_access_key_id and aws_secret_access_key in [{profile}]")
        return found
    if environment.get("AWS_ACCESS_KEY_ID") and environment.get("AWS_SECRET_ACCESS_KEY"):
        return _keys(
            environment["AWS_ACCESS_KEY_ID"], environment["AWS_SECRET_ACCESS_KEY"], environment.get("AWS_SESSION_TOKEN")
        )
    home = environment.get("HOME", "")
    usual = environment.get("AWS_SHARED_CREDENTIALS_FILE") or (home and f"{home}/.aws/credentials")
    if usual and os.path.exists(usual) and (found := _in_file(usual, profile)) is not None:
        return found
    if url := environment.get("AWS_CONTAINER_CREDENTIALS_FULL_URI"):
        return _of_container(url, environment)
    if url := environment.get("AWS_EC2_METADATA_SERVICE_ENDPOINT"):
        return _of_instance(url.rstrip("/"))
    raise StoreAway(
        "no credentials: set credentials_file of the target, or AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY in the "
        f"environment of the process, or write {usual or '~/.aws/credentials'}"
    )


def _keys(key: str, secret: str, token: str | None, expires_at: datetime | None = None) -> Keys:
    return Keys(key, secret, token or None, expires_at or datetime.now(UTC) + _AGAIN)


def _in_file(path: str, profile: str) -> Keys | None:
    """Return a profile's keys from a file, or None if it has none. Raises StoreAway if the file cannot be read."""
    section = ini_section(path, profile)
    key, secret = section.get("aws_access_key_id"), section.get("aws_secret_access_key")
    return _keys(key, secret, section.get("aws_session_token")) if key and secret else None


def ini_section(path: str, name: str) -> Mapping[str, str]:
    """A section of a file of credentials; empty if there is none. Raises StoreAway, whose message never quotes the
    file."""
    parser = configparser.ConfigParser(interpolation=None, inline_comment_prefixes=("#", ";"))
    try:
        parser.read_file(_unindented(_within_limits(read_text(path))))
    except OSError as error:
        raise StoreAway(f"{path}: the credentials cannot be read: {error.strerror}") from error
    except ValueError as error:
        raise StoreAway(f"{path}: not a file of credentials: {error}") from None
    except (configparser.DuplicateOptionError, configparser.DuplicateSectionError) as error:
        raise StoreAway(f"{path}: line {error.lineno} repeats an earlier name: remove one of them") from None
    except configparser.ParsingError as error:
        line = error.lineno if isinstance(error, configparser.MissingSectionHeaderError) else error.errors[0][0]
        expected = f"expected lines `name = value` below [{name}]"
        raise StoreAway(f"{path}: not a file of credentials: line {line}: {expected}") from None
    section: Mapping[str, str] = next((parser[one] for one in (name, f"profile {name}") if one in parser), {})
    return {key: value.strip("\"'") for key, value in section.items()}


def _within_limits(text: str) -> str:
    """The time of configparser grows with the square of the wrong lines, of the blanks in a row, and of the comment
    signs in a line. Raises ValueError."""
    lines = text.split("\n")
    if len(lines) > _INI_LINES_MAX:
        raise ValueError(f"more than {_INI_LINES_MAX} lines")
    for number, line in enumerate(lines, 1):
        if len(line) > _INI_LINE_CHARS_MAX:
            raise ValueError(f"line {number} has more than {_INI_LINE_CHARS_MAX} characters")
    return re.sub(r"(?<=\S)[^\S\n]{16,}", " ", text)  # such a run only aligns a value or a comment


def _unindented(text: str) -> Iterator[str]:
    """Yield the lines without their indentation.

    configparser appends an indented line to the value before it. That is meant only below a name without a value, such
    as `s3 =`.
    """
    nested_in = None  # the indentation of such a name
    for line in text.split("\n"):
        bare = line.strip()
        indentation = len(line) - len(line.lstrip())
        if not bare or (nested_in is not None and indentation > nested_in):
            yield line
        else:
            nested_in = indentation if bare.endswith("=") and not bare.partition("=")[2] else None
            yield bare


def _of_container(url: str, environment: Mapping[str, str]) -> Keys:
    token = environment.get("AWS_CONTAINER_AUTHORIZATION_TOKEN", "")
    if path := environment.get("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"):
        try:
            token = read_text(path).strip().encode("ascii").decode()
        except OSError, ValueError:
            raise StoreAway(f"{path}: the token for the container's credentials cannot be read") from None
    return _decoded(url, _ask("GET", url, {"Authorization": token} if token else {}))


def _of_instance(endpoint: str) -> Keys:
    """As version 2 of the service wants it: a token first."""
    asked = {"X-aws-ec2-metadata-token-ttl-seconds": "300"}
    token = {"X-aws-ec2-metadata-token": _ask("PUT", f"{endpoint}/latest/api/token", asked).decode("ascii", "replace")}
    roles = f"{endpoint}/latest/meta-data/iam/security-credentials/"
    role = _ask("GET", roles, token).decode("ascii", "replace").partition("\n")[0]
    return _decoded(roles, _ask("GET", roles + role, token))


def _decoded(url: str, answer: bytes) -> Keys:
    try:
        found = msgspec.json.decode(answer, type=_Answer)
    except msgspec.DecodeError, UnicodeDecodeError:
        raise StoreAway(f"{url}: answered with something else than credentials") from None
    return _keys(found.access_key_id, found.secret_access_key, found.token, found.expiration)


def _ask(method: str, url: str, headers: dict[str, str]) -> bytes:
    """Make one HTTP request, and return the body of its answer. Raises StoreAway."""
    parts = urlsplit(url)
    kind: Any = http.client.HTTPSConnection if parts.scheme == "https" else http.client.HTTPConnection
    try:
        connection = kind(parts.hostname or "", parts.port, timeout=_ASK_S)
        try:
            connection.request(method, parts.path or "/", headers=headers)
            response = connection.getresponse()
            answer: bytes = response.read(_ANSWER_BYTES_MAX)
        finally:
            connection.close()
    except (OSError, http.client.HTTPException, ValueError) as error:
        raise StoreAway(f"{url}: gives no credentials: {type(error).__name__}") from None
    if response.status != http.client.OK:
        raise StoreAway(f"{url}: gives no credentials: it answers {response.status}")
    return answer
