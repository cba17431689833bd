"""Gateway: authenticates and authorizes a request, runs its operation as that user, and formats errors."""

import logging
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from dataclasses import replace
from functools import lru_cache
from typing import Final

from shoalfs.client.client import AsyncClient
from shoalfs.s3 import addressing, checksums, cors, keys, old_signatures, signatures, xml
from shoalfs.s3.accounts import NOBODY, Accounts
from shoalfs.s3.errors import Code, S3Error, of_file
from shoalfs.s3.forms import fields, policy
from shoalfs.s3.forms.form import Form
from shoalfs.s3.http.head import Head
from shoalfs.s3.http.incoming import Incoming
from shoalfs.s3.messages import XML, Caller, Request, Response
from shoalfs.s3.metering import run_metered
from shoalfs.s3.operations import options
from shoalfs.s3.operations.bucket_cors import rules_of
from shoalfs.s3.request_body import RequestBody
from shoalfs.s3.routing import FORM_UPLOAD, Operation, Routes, about, markers
from shoalfs.s3.signatures import ChunkSignatures, Signable

log: Final = logging.getLogger("shoal.s3")

_IN_QUERY: Final = ("x-amz-", "content-md5", "content-type")  # headers that a presigned URL may have in its query
_OF_SIGNATURE: Final = frozenset(
    f"x-amz-{name}" for name in ("algorithm", "credential", "date", "expires", "signature", "signedheaders")
)


class Gateway:
    """Answers requests for the directory that is the root of ``files``."""

    def __init__(
        self,
        files: AsyncClient,
        master: bytes,
        operations: Sequence[Operation],
        domains: Sequence[str] = (),
        clock: Callable[[], float] = time.time,
    ) -> None:
        """Serve ``files`` with these operations.

        ``master`` is the master key of the access keys; ``domains`` have buckets as their subdomains.
        """
        self._files = files
        files.shared.meter.is_muted = True
        self._confined = files.confined()  # for callers with one bucket: no symlink leads them out of it
        self._master = master
        self._routes = Routes(operations)
        self._domains = [domain.lower() for domain in domains]
        self._clock = clock
        self._keys = keys.AccessKeys(files)
        self._accounts = Accounts()

    async def prepare(self) -> None:
        """Open the directory of the access keys. Raises UserError if others than root could change them."""
        await self._keys.prepare()

    async def answer(self, request: Head, body: Incoming, request_id: str) -> Response:
        """Carry out one request. Raises S3Error, or what the operation raises."""
        bucket, key = addressing.address(request.path, request.headers.get("host", ""), self._domains)
        if request.method == "OPTIONS":
            return Response(200, cors.for_preflight(await rules_of(self._files, bucket), request.headers))
        origin = request.headers.get("origin")
        if origin is None:
            return await self._carry_out(request, bucket, key, body, request_id)
        added = cors.for_request(await rules_of(self._files, bucket), origin, request.method)
        try:
            response = await self._carry_out(request, bucket, key, body, request_id)
        except Exception as error:  # without these headers a page could not read why
            response = self.refuse(error, request.path, request_id)
        return replace(response, headers={**response.headers, **added})

    async def _carry_out(self, request: Head, bucket: str, key: str, body: Incoming, request_id: str) -> Response:
        query = addressing.parameters(request.query)
        parameters = dict(query)
        operation = self._routes.choose(request.method, about(bucket, key), parameters)
        if operation.name == FORM_UPLOAD:
            if markers(parameters):
                raise S3Error(Code.NotImplemented)
            return await self._upload_form(operation, request, bucket, body, request_id)
        headers, caller, payload, chain = await self._identify(request, bucket, query, parameters)
        _check(caller, operation, bucket, headers)
        if request.method == "PUT" and key and not request.has_length and "x-amz-copy-source" not in headers:
            raise S3Error(Code.MissingContentLength)  # by HTTP it would have an empty body
        received = RequestBody(body, _about_body(headers, operation), payload, chain)
        with closing(received):
            return await self._run(
                operation, Request(request.method, bucket, key, parameters, headers, received, caller, request_id)
            )

    async def _upload_form(
        self, operation: Operation, request: Head, bucket: str, body: Incoming, request_id: str
    ) -> Response:
        """The signature, the key and the headers of the upload are fields of the form."""
        form = Form(body, request.headers.get("content-type", ""))
        given = fields.completed(await form.read_fields(), bucket, form.filename)
        claim = policy.claim(given)
        key, secret = await self._secret(claim.access_key)
        form.sizes = policy.verify(claim, secret, given, self._clock())
        caller, headers = await self._caller(key), fields.as_headers(given)
        _check(caller, operation, bucket, headers)
        options.check_form(_with_those_of_query(request.headers, addressing.parameters(request.query)))
        with closing(RequestBody(form, headers, signatures.UNSIGNED, None)) as file:
            stored = await self._run(
                operation, Request(request.method, bucket, given["key"], {}, headers, file, caller, request_id)
            )
        return fields.answer(given, stored, request.path)

    async def _run(self, operation: Operation, request: Request) -> Response:
        caller = request.caller
        log.debug("%s: %s %s/%s by %s", request.id, operation.name, request.bucket, request.key, caller.user)
        files = (self._confined if caller.bucket else self._files).as_user(caller.uid, caller.gid, caller.groups)
        meter = files.shared.meters.of(f"s3:{caller.key_id}", caller.uid)
        return await run_metered(lambda one: operation.run(one, files), request, meter, writes=operation.writes)

    async def _identify(
        self,
        request: Head,
        bucket: str,
        query: Sequence[tuple[str, str]],
        parameters: Mapping[str, str],
    ) -> tuple[Mapping[str, str], Caller, str, ChunkSignatures | None]:
        """The headers, including those in the query of a presigned URL; the caller; and how the body is signed, as
        arguments of :class:`RequestBody`."""
        headers = _with_those_of_query(request.headers, query)
        old = old_signatures.claim(parameters)
        if old is not None:
            key, secret = await self._secret(old.access_key)
            is_virtual = addressing.bucket_in_host(headers.get("host", ""), self._domains) is not None
            resource = f"/{bucket}{request.path}" if is_virtual else request.path
            old_signatures.verify(old, secret, request.method, resource, request.query, headers, self._clock())
            return headers, await self._caller(key), signatures.UNSIGNED, None
        signable = Signable(request.method, addressing.decode(request.path), query, request.headers)
        claim = signatures.claim(signable)
        if claim is None:
            return headers, await self._anonymous(bucket), signatures.UNSIGNED, None
        key, secret = await self._secret(claim.access_key)
        signatures.verify(claim, secret, signable, self._clock())
        chain = None
        if claim.payload in (signatures.SIGNED_CHUNKS, signatures.SIGNED_CHUNKS_TRAILER):
            chain = ChunkSignatures(signatures.signing_key(secret, claim.scope), claim)
        return headers, await self._caller(key), claim.payload, chain

    async def _secret(self, key_id: str) -> tuple[keys.AccessKey, str]:
        key = await self._keys.find(key_id)
        return key, keys.secret(self._master, key.id)

    async def _caller(self, key: keys.AccessKey) -> Caller:
        """For each request whose signature is right."""
        if key.has_expired(self._clock()):
            raise S3Error(Code.ExpiredToken)
        try:
            account = await self._accounts.find(key.user)
        except KeyError as error:
            log.warning("the access key %s acts as %s, who is unknown on this machine", key.id, key.user)
            raise S3Error(Code.AccessDenied, "The user of this access key is unknown.") from error
        return Caller(key.user, *account, bucket=key.bucket, read_only=key.read_only, key_id=key.id)

    async def _anonymous(self, bucket: str) -> Caller:
        if not bucket or not await keys.allows_anonymous(self._files, bucket):
            raise S3Error(Code.AccessDenied)
        return Caller("anonymous", *NOBODY, bucket=bucket, read_only=True, is_anonymous=True)

    def refuse(self, error: Exception, path: str, request_id: str) -> Response:
        """The answer for an error. If it is a fault of the gateway or of the storage, it is logged."""
        if not isinstance(error, S3Error):
            error = _of_files(error, request_id)
        log.debug("%s: %s: %s", request_id, error.code.name, error)
        content = {
            "Code": error.code.name,
            "Message": str(error),
            **error.details,
            "Resource": path,
            "RequestId": request_id,
            "HostId": "shoalfs",
        }
        return Response(error.status, {**XML, **error.headers}, xml.document("Error", content, namespace=False))


def _check(caller: Caller, operation: Operation, bucket: str, headers: Mapping[str, str]) -> None:
    """Raise S3Error unless the caller's key permits this operation, also on the source of a copy."""
    if caller.read_only and operation.writes:
        raise S3Error(Code.AccessDenied, "This access key may only read." if not caller.is_anonymous else "")
    if not caller.bucket or not bucket:
        return
    source = headers.get("x-amz-copy-source")
    if bucket != caller.bucket or (source is not None and addressing.copy_source(source).bucket != caller.bucket):
        raise S3Error(Code.AccessDenied, f"This access key may only use the bucket {caller.bucket}.")


def _about_body(headers: Mapping[str, str], operation: Operation) -> Mapping[str, str]:
    """The headers that say what the body is. Where parts are joined, checksums are those of the object."""
    if operation.name != "CompleteMultipartUpload":
        return headers
    return {name: value for name, value in headers.items() if not name.startswith(checksums.PREFIX)}


def _with_those_of_query(headers: Mapping[str, str], query: Sequence[tuple[str, str]]) -> Mapping[str, str]:
    more = {header: value for name, value in query if (header := _header_of(name))}
    return {**more, **headers} if more else headers


@lru_cache(maxsize=64)
def _header_of(parameter: str) -> str:
    """Return the header that a parameter of a presigned URL stands for; empty if there is none."""
    name = parameter.lower()
    return name if name.startswith(_IN_QUERY) and name not in _OF_SIGNATURE else ""


def _of_files(error: Exception, request_id: str) -> S3Error:
    answer = of_file(error) if isinstance(error, OSError) else None
    if answer is None:
        log.error("%s: failed", request_id, exc_info=error)
        return S3Error(Code.InternalError)
    if answer.status >= Code.InternalError.status:
        log.warning("%s: %s", request_id, error)
    return answer
