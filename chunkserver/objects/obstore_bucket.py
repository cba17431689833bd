"""A bucket over the package obstore: S3, Google Cloud Storage, Azure, or a local directory.

obstore repeats requests that the store asks to repeat (503 SlowDown, 429, 5xx, broken connections), with pauses that
vary, as the stores' documentation wants. A request that still fails is reported in one line, with a remedy.
The texts of obstore are never shown, because they quote answers of the store, which may name keys.

Every request is made at once and whole, so there are no multipart uploads that could be left behind. S3 verifies what
it gets, because the hash of the data is signed. Its ETag is the MD5 of what it has stored, unless the bucket is
encrypted with KMS; where it has been that once, a new object with another ETag is read back and compared.
"""

import codecs
import hashlib
import json
import os
import re
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NoReturn

import msgspec

from shoalfs.base.buffers import Buffer
from shoalfs.base.errors import UserError
from shoalfs.base.limits import KIB, MIB
from shoalfs.base.user_files import read_text
from shoalfs.chunkserver.objects import credentials
from shoalfs.chunkserver.objects.bucket import Listed, NoSuchObject, ObjectExists, StoreAway
from shoalfs.chunkserver.objects.location import ObjectLocation

if TYPE_CHECKING:
    from obstore.store import ObjectStore

READ_S: Final = 20.0  # a read that fails is repeated for this long
WRITE_S: Final = 60.0
PAUSE_S: Final = 0.1  # the shortest before a patient request is repeated
_BEAT_S: Final = 8.0  # for small objects that are written again and again: the next one is as good
_JOINED_BYTES: Final = 256 * KIB  # ranges closer than this are one request: the gap costs less than a round trip
_TRIED_BYTES_MAX: Final = 64 * KIB  # small objects, such as that of each term, show what the ETags of a store are
_PIECE_BYTES: Final = 512 * KIB  # of a stream, at least: obstore clears and fills each, best in the processor's cache
_FILE_PIECE_BYTES: Final = 4 * MIB
_LISTED_AT_ONCE: Final = 1_000
_STATUS: Final = re.compile(r"status code: (\d+)")
_CODE: Final = re.compile(r"<Code>(\w+)</Code>")
_CLOCK: Final = "this machine's clock is wrong: set it, for example with `timedatectl set-ntp true`"
_EXPIRED: Final = "the credentials have expired: renew them; new ones are used at once"
_WRONG: Final = "the credentials are not accepted: check key, secret and region"
_SLOW: Final = "the store asks for fewer requests: make fewer at a time, or try later"
_ADVICE: Final = {
    **dict.fromkeys(("RequestTimeTooSkewed", "RequestExpired", "RequestInTheFuture"), _CLOCK),
    **dict.fromkeys(("ExpiredToken", "TokenRefreshRequired", "ExpiredTokenException"), _EXPIRED),
    **dict.fromkeys(("InvalidAccessKeyId", "SignatureDoesNotMatch", "InvalidToken", "AuthenticationFailed"), _WRONG),
    **dict.fromkeys(("SlowDown", "ServerBusy", "TooManyRequests", "ServiceUnavailable"), _SLOW),
    **dict.fromkeys(("NoSuchBucket", "ContainerNotFound"), "there is no such bucket: make it, or correct the URL"),
    "AccessDenied": "not permitted: the credentials need to read, write, list and delete below the prefix",
    **dict.fromkeys(("InvalidObjectState", "BlobArchived"), "the object was archived: restore it, and end that rule"),
    "QuotaExceeded": "the store has no room for this account: raise its quota",
}
_ADVICE_BY_STATUS: Final = {"401": _WRONG, "403": _ADVICE["AccessDenied"], "429": _SLOW, "503": _SLOW}
_NEW_CREDENTIALS: Final = frozenset({_EXPIRED, _WRONG})
_OF_BUCKET: Final = frozenset({"NoSuchBucket", "ContainerNotFound"})


class StoreBusy(StoreAway):
    """The store asks for fewer requests."""


class ObstoreBucket:
    """A bucket of an object store. Thread-safe. Failed requests are repeated for ``read_s`` or ``write_s``."""

    def __init__(
        self,
        location: ObjectLocation,
        environment: Mapping[str, str] = os.environ,
        *,
        read_s: float = READ_S,
        write_s: float = WRITE_S,
    ) -> None:
        """Prepare to use the bucket. Raises UserError if obstore is not installed."""
        try:
            import obstore
        except ImportError:
            raise UserError(
                f"{location.url}: object stores need the package obstore: pip install 'shoalfs[objects]'"
            ) from None
        self._api = obstore
        self._location = location
        self._environment = environment
        self._limits_s = {"read": read_s, "write": write_s, "beat": min(_BEAT_S, write_s), "patient": write_s}
        self._stores: dict[str, ObjectStore] = {}
        self._lock = threading.Lock()
        self._no_keys = ""  # why there were none when they were looked for last
        self._etags_are_md5 = False
        self.counters: Counter[str] = Counter()

    @property
    def url(self) -> str:
        return self._location.url

    def create(self, name: str, data: Buffer) -> None:
        self._count("put", sent=len(data))
        said = self.call("write", lambda store: self._api.put(store, name, data, mode="create", use_multipart=False))
        self._sync(name)
        if self._is_suspect(said["e_tag"], data) and not self._has(name, data):
            raise StoreAway(f"{self.url}: it has stored other bytes than it was sent as {name}: they are sent again")

    def _is_suspect(self, etag: str | None, data: Buffer) -> bool:
        """Whether the ETag should be the MD5 of the data, and is not."""
        if not self._etags_are_md5 and len(data) > _TRIED_BYTES_MAX:
            return False
        is_md5 = (etag or "").strip('"') == hashlib.md5(data, usedforsecurity=False).hexdigest()
        self._etags_are_md5 |= is_md5
        return self._etags_are_md5 and not is_md5

    def _has(self, name: str, data: Buffer) -> bool:
        try:
            return bytes(self._read_range(name, 0, len(data) + 1)) == data
        except NoSuchObject:
            return False

    def replace(self, name: str, data: bytes) -> None:
        self._count("put", sent=len(data))
        self.call("beat", lambda store: self._api.put(store, name, data, use_multipart=False))
        self._sync(name)

    def read(self, name: str) -> bytes:
        self._count("get")
        data = self.call("read", lambda store: bytes(self._api.get(store, name).bytes()))
        self._count(received=len(data))
        return data

    def read_ranges(self, name: str, ranges: Sequence[tuple[int, int]]) -> list[memoryview]:
        found: dict[int, memoryview] = {}
        for start, length, members in _joined(ranges):
            data = self._read_range(name, start, length)
            for at in members:
                begin = ranges[at][0] - start
                found[at] = data[begin : begin + ranges[at][1]]
        return [found[at] for at in range(len(ranges))]

    def _read_range(self, name: str, start: int, length: int) -> memoryview:
        self._count("get")
        try:
            data = self.call("read", lambda store: self._api.get_range(store, name, start=start, length=length))
        except _EndsBefore:
            return memoryview(b"")
        self._count(received=len(data))
        return memoryview(data)

    def stream(self, name: str, start: int, length: int) -> Iterator[memoryview]:
        end = start + length
        if self._location.scheme == "file":  # obstore would stream it 8 KiB at a time
            while start < end and (piece := self._read_range(name, start, min(_FILE_PIECE_BYTES, end - start))):
                start += len(piece)
                yield piece
            return
        self._count("get")
        try:
            answer = self.call("read", lambda store: self._api.get(store, name, options={"range": (start, end)}))
        except _EndsBefore:
            return
        pieces = answer.stream(min_chunk_size=_PIECE_BYTES)
        while data := self.call_once("read", lambda store: next(pieces, b"")):
            self._count(received=len(data))
            yield memoryview(data)

    def listed(self, folder: str) -> list[Listed]:
        def ask(store: ObjectStore) -> list[Listed]:
            pages = self._api.list(store, folder or None, chunk_size=_LISTED_AT_ONCE)
            return [Listed(one["path"], one["size"]) for page in pages for one in page]

        found = self.call("read", ask)
        self._count("list", requests=max(1, -(-len(found) // _LISTED_AT_ONCE)))
        return sorted(found)

    def folders(self, folder: str) -> list[str]:
        self._count("list")

        def ask(store: ObjectStore) -> list[str]:
            return sorted(self._api.list_with_delimiter(store, folder or None)["common_prefixes"])

        return self.call("read", ask)

    def delete(self, names: Sequence[str]) -> None:
        self._count("delete", requests=len(names))
        for name in names:
            try:
                self.call("write", partial(self._api.delete, paths=name))
            except NoSuchObject:
                continue

    # --- one request --------------------------------------------------------------------------------------------------

    def _count(self, kind: str = "", *, requests: int = 1, sent: int = 0, received: int = 0) -> None:
        with self._lock:
            if kind:
                self.counters[f"object_{kind}_requests"] += requests
            self.counters["object_sent_bytes"] += sent
            self.counters["object_received_bytes"] += received

    def call[T](self, kind: str, work: Callable[[ObjectStore], T]) -> T:
        """As :meth:`call_once`, and again until the time limit while the store throttles."""
        deadline_s = time.monotonic() + self._limits_s[kind]
        while True:
            try:
                return self.call_once(kind, work)
            except StoreBusy:
                if time.monotonic() >= deadline_s:
                    raise

    def call_once[T](self, kind: str, work: Callable[[ObjectStore], T]) -> T:
        """Make any request. obstore repeats a "read" or "write" ten times, which takes a few seconds, and a "patient"
        one until the time limit of writes. Raises StoreAway, NoSuchObject, ObjectExists."""
        store = self._store(kind)
        try:
            return work(store)
        except (self._api.exceptions.BaseError, OSError, ValueError) as error:
            self._explain(error, kind)

    def _explain(self, error: Exception, kind: str) -> NoReturn:
        """Raise what an error of obstore means. Nothing of its text is shown but the store's own name for it."""
        text, exceptions = str(error), self._api.exceptions
        status, code = (found[1] if (found := one.search(text)) else "" for one in (_STATUS, _CODE))
        if isinstance(error, FileNotFoundError) and code not in _OF_BUCKET:
            raise NoSuchObject from None
        if isinstance(error, exceptions.AlreadyExistsError) and (status != "409" or code == "BlobAlreadyExists"):
            raise ObjectExists from None  # Azure says it with 409, which from S3 means: try again
        if status == "416" or "range was invalid" in text:
            raise _EndsBefore from None
        advice = _ADVICE.get(code) or _ADVICE_BY_STATUS.get(status, "")
        if advice in _NEW_CREDENTIALS:
            with self._lock:
                self._stores.clear()  # the next request looks for them again
        if self._no_keys:
            raise StoreAway(f"{self.url}: {self._no_keys}") from None
        what = f"it answers {status} {code}".rstrip() if status else self._silence(error, text, kind)
        raise (StoreBusy if status in ("429", "503") else StoreAway)(
            f"{self.url}: {what}{advice and f': {advice}'}"
        ) from None

    def _silence(self, error: Exception, text: str, kind: str) -> str:
        if isinstance(error, OSError):
            return error.strerror or type(error).__name__
        if "BadSegment" in text or "EmptySegment" in text:
            return (
                'a key has a control character, or a part that is empty, "." or "..": rename it, or use another prefix'
            )
        if "MissingContentLength" in text:
            return (
                "it sends the object without a length, as Google does for Content-Encoding gzip: remove that encoding"
            )
        if "ToStrError" in text or "InvalidMetadata" in text:
            return "the object's metadata or Content-Disposition is not ASCII: change it, or fetch it with another tool"
        if "BareRedirect" in text:
            return "it answers with a redirection: set the bucket's region"
        if "Timeout" in text or "TimedOut" in text:
            return f"no answer within {self._limits_s[kind]:g} s"
        if "Connect" in text:
            return "it cannot be reached: check endpoint and network"
        return "the connection broke, or the reply is not from an object store"

    def _sync(self, name: str) -> None:
        """Sync an object and its directories if the bucket is local: obstore leaves such a file to the page cache."""
        if self._location.scheme != "file":
            return
        path = f"{self._location.bucket}/{name}"
        try:
            while len(path) >= len(self._location.bucket):
                fd = os.open(path, os.O_RDONLY)
                try:
                    os.fsync(fd)
                finally:
                    os.close(fd)
                path = os.path.dirname(path)
        except OSError as error:
            raise StoreAway(f"{self.url}: {error.strerror}") from error

    # --- the client --------------------------------------------------------------------------------------------------

    def _store(self, kind: str) -> ObjectStore:
        """One for each kind of request, because their limits differ."""
        with self._lock:
            if kind not in self._stores:
                try:
                    self._stores[kind] = self._open(self._limits_s[kind], is_patient=kind == "patient")
                except OSError as error:
                    raise StoreAway(f"{self.url}: {error.strerror}") from None
                except self._api.exceptions.BaseError, ValueError, msgspec.DecodeError:  # may quote credentials
                    raise StoreAway(f"{self.url}: credentials or endpoint are malformed: correct them") from None
            return self._stores[kind]

    def _open(self, limit_s: float, *, is_patient: bool) -> ObjectStore:
        """Make obstore's client for the bucket.

        Raises StoreAway if there are no credentials: obstore would ask the network for some.
        """
        from obstore import store

        place = self._location
        if place.scheme == "file":
            os.makedirs(place.bucket, mode=0o700, exist_ok=True)
            return store.LocalStore(prefix=place.bucket)
        options: dict[str, Any] = {
            "prefix": place.prefix or None,
            "client_options": {
                # Without a byte of the answer. obstore does not see how far an upload has come.
                "read_timeout": timedelta(seconds=limit_s),
                "timeout": timedelta(days=1),  # it cannot be turned off
                "connect_timeout": timedelta(seconds=min(5.0, limit_s)),
                "allow_http": place.endpoint.startswith("http:"),
            },
            "retry_config": {"max_retries": 10, "retry_timeout": timedelta(seconds=limit_s)},
        }
        if is_patient:
            # A pause is random, up to ``base`` times the last. With the default of 2, pauses do not tend to grow.
            backoff = {
                "init_backoff": timedelta(seconds=PAUSE_S),
                "max_backoff": timedelta(seconds=100 * PAUSE_S),
                "base": 3,
            }
            options["retry_config"] |= {"max_retries": int(limit_s / PAUSE_S), "backoff": backoff}
        if place.scheme == "s3":
            # obstore also reads the environment, where AWS_ENDPOINT_URL_S3 would win over ``endpoint``.
            config = {"endpoint": place.endpoint, "aws_endpoint_url_s3": place.endpoint, "region": place.region}
            options["config"] = {key: value for key, value in config.items() if value} | {"disable_bulk_delete": True}
            return store.S3Store(place.bucket, credential_provider=self._aws, **options)
        if place.scheme == "gs":
            file = place.credentials_file or self._environment.get("GOOGLE_APPLICATION_CREDENTIALS", "")
            if not os.path.isfile(file):
                raise StoreAway(f"{self.url}: no credentials: set credentials_file or GOOGLE_APPLICATION_CREDENTIALS")
            self._check_google_key(file)
            options["config"] = {
                "application_credentials": file,
                **({"base_url": place.endpoint} if place.endpoint else {}),
            }
            return store.GCSStore(place.bucket, **options)
        return store.AzureStore(place.bucket, config=self._azure(), **options)

    def _check_google_key(self, file: str) -> None:
        """Check that the file is a Google key of a type that obstore can use.

        obstore calls a valid file of any other type malformed. Raises StoreAway, OSError.
        """
        try:
            text = read_text(file)
            kind = msgspec.convert(json.loads(text), _GoogleKey).type
            with open(file, "rb") as opened:
                if opened.read(len(codecs.BOM_UTF8)) == codecs.BOM_UTF8:
                    raise ValueError("it begins with a byte-order mark: save it as UTF-8 without one")
        except (ValueError, RecursionError, msgspec.ValidationError) as error:  # none quotes the file
            raise StoreAway(f"{self.url}: the credentials in {file} are malformed: {error}") from None
        if kind not in ("service_account", "authorized_user"):
            raise StoreAway(
                f"{self.url}: {file} has credentials of type {kind[:40]!r}, which are not supported: use the key of a "
                "service account"
            )

    def _aws(self) -> Any:
        """The credentials as obstore takes them; it calls this when it has none, or they expire."""
        try:
            keys = credentials.aws_keys(self._environment, self._location.credentials_file)
        except StoreAway as error:
            self._no_keys = str(error)
            raise
        self._no_keys = ""
        return {
            "access_key_id": keys.access_key_id,
            "secret_access_key": keys.secret_access_key,
            "token": keys.token,
            "expires_at": keys.expires_at,
        }

    def _azure(self) -> Any:
        file, names = self._location.credentials_file, ("account_name", "account_key", "sas_key")
        said: Mapping[str, str] = credentials.ini_section(file, "default") if file else {}
        config = {name: said.get(name) or self._environment.get(f"AZURE_STORAGE_{name.upper()}") for name in names}
        if not config["account_name"] or not (config["account_key"] or config["sas_key"]):
            raise StoreAway(
                f"{self.url}: no credentials: set AZURE_STORAGE_ACCOUNT_NAME and AZURE_STORAGE_ACCOUNT_KEY, or write "
                "account_name and account_key into credentials_file"
            )
        given = {name: value for name, value in {**config, "endpoint": self._location.endpoint}.items() if value}
        return {**given, "use_emulator": False} if self._location.endpoint else given  # or the environment could win


class _GoogleKey(msgspec.Struct):
    type: str


class _EndsBefore(StoreAway):
    """A range begins behind the end of the object."""


def _joined(ranges: Sequence[tuple[int, int]]) -> list[tuple[int, int, list[int]]]:
    """(offset, length, which of the ranges) of each request that fetches them."""
    spans: list[tuple[int, int, list[int]]] = []
    for at in sorted(range(len(ranges)), key=ranges.__getitem__):
        start, length = ranges[at]
        if spans and start - sum(spans[-1][:2]) <= _JOINED_BYTES:
            first, covered, members = spans[-1]
            spans[-1] = first, max(covered, start + length - first), [*members, at]
        else:
            spans.append((start, length, [at]))
    return spans
