"""What a mount records for `shoal profile`."""

from shoalfs.fs.base.profile import FILES_KEPT, Recording


def test_scan_of_many_files_keeps_the_slowest_and_bounds_the_rest():
    recording = Recording()
    recording.add("read", 1, 5.0)
    for ino in range(2, 5 * FILES_KEPT):
        recording.add("read", ino, 0.001)
        recording.add("write", 2, 0.001)
    recording.add("statfs", 0, 100.0)
    assert list(recording.slowest(2)) == [2, 1]
    assert len(recording.slowest(10 * FILES_KEPT)) < 2 * FILES_KEPT
    assert recording.requests["read"].requests == 5 * FILES_KEPT - 1
    assert recording.requests["read"].longest_s == 5.0
