"""The store is written out in slices before a checkpoint syncs it."""

import errno
from unittest.mock import Mock

import pytest

from shoalfs.mds.store import store_files


def test_slices_are_bounded_and_only_a_missing_call_is_no_failure(tmp_path, monkeypatch):
    with open(tmp_path / store_files.DATA_FILE, "wb") as file:
        file.truncate(1 << 30)
    store_files.write_out(str(tmp_path))
    monkeypatch.setattr(store_files, "ctypes", fake := Mock())
    monkeypatch.setattr(store_files, "libc", {"sync_file_range": (write_range := Mock())})
    write_range.return_value = 0
    store_files.write_out(str(tmp_path))
    assert [call.args[1:3] for call in write_range.call_args_list] == [(n << 23, 1 << 23) for n in range(128)]
    write_range.return_value, fake.get_errno.return_value = -1, errno.ENOSYS
    store_files.write_out(str(tmp_path))
    fake.get_errno.return_value = errno.EIO
    with pytest.raises(store_files.SyncFailed):
        store_files.write_out(str(tmp_path))
