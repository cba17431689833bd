"""SET_LIMIT: cap the bytes and the changes a second of a job or a client. May be repeated."""

from shoalfs.base.errors import BadMessage
from shoalfs.base.job_names import ALL_OF_USER, NAME
from shoalfs.base.method import Nothing
from shoalfs.mds.messages.jobs import BYTES_PER_S_MIN, LIMITS_MAX, RATE_MAX, Limit, Limits
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.context import Context
from shoalfs.mds.store.txn import ReadTxn, Txn


def load_limits(txn: ReadTxn) -> tuple[Limit, ...]:
    return (records.LIMITS.load(txn, keys.LIMITS) or Limits()).items


def set_limit(txn: Txn, context: Context, request: Limit) -> Nothing:
    if ALL_OF_USER.fullmatch(request.name):
        if not context.rules.user_limits:
            raise BadMessage(f"{request.name} needs cluster version 14: finish the upgrade first")
    elif not NAME.fullmatch(request.name):
        raise BadMessage("a limit is for slurm:JOB, pod:UID, user:USER, s3:KEY or client:HOST: see `shoal top --jobs`")
    limits = {one.name: one for one in load_limits(txn)}
    before = limits.pop(request.name, request)
    bytes_per_s = (before if request.bytes_per_s is None else request).bytes_per_s or 0
    changes_per_s = (before if request.changes_per_s is None else request).changes_per_s or 0
    if (bytes_per_s and not BYTES_PER_S_MIN <= bytes_per_s <= RATE_MAX) or not 0 <= changes_per_s <= RATE_MAX:
        raise BadMessage(f"{request.name}: the rate is out of range: allow at least 1 MiB and one change a second")
    if bytes_per_s or changes_per_s:
        limits[request.name] = Limit(request.name, bytes_per_s, changes_per_s)
    if len(limits) > LIMITS_MAX:
        raise BadMessage(f"there are {LIMITS_MAX} limits already: drop those of ended jobs with `shoal limit remove`")
    records.LIMITS.store(txn, keys.LIMITS, Limits(tuple(limits[name] for name in sorted(limits))))
    return Nothing()
