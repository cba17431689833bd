"""A state machine with the change log."""

import msgspec

from harness.in_process.metadata import ROOT, Metadata, command
from shoalfs.base.ids import ROOT_INODE
from shoalfs.mds import messages as m
from shoalfs.mds.leader.change_service import due
from shoalfs.mds.messages import change_log as c
from shoalfs.mds.query.change_log import read_page
from shoalfs.mds.store import keys, records

ON = c.SetChangeLog(1_000_000, c.KEEP_BYTES_MIN)


class Logged(Metadata):
    def set(self, request=ON):
        self.do(request, session=0)
        self.tend()
        return self

    def tend(self, *, is_full=False):
        while request := self.read(lambda txn, _: due(txn, self.now_ns, is_full=is_full), None):
            self.do(request, session=0)

    def finish(self, *inos):
        self.do(c.FinishWrites(self.session, inos, self.now_ns), session=0)

    def page(self, after=c.OLDEST, ino=ROOT_INODE, who=ROOT):
        page = self.read(read_page, c.ReadChangeLog(who, ino, after))
        assert len(msgspec.msgpack.encode(page)) <= 1 << 16
        return page

    def changes(self, after=c.OLDEST, **options):
        found = list((page := self.page(after, **options)).changes)
        while not page.eof:
            found += (page := self.page(page.reached, **options)).changes
        return found

    def lines(self, after=c.OLDEST, **options):
        return [(one.kind.name.lower(), one.path, one.new_path) for one in self.changes(after, **options)]

    def closed_files(self, names, parent=ROOT_INODE):
        first, closed = self.do(m.ReserveInodes(len(names))).first_ino, m.NewAttributes(is_closed=True)
        made = [
            m.Create(ROOT, parent, one, 0o644, True, 0, ino, b"x", (), (), closed)
            for ino, one in enumerate(names, first)
        ]
        steps = tuple(m.Step(m.Op.CREATE, command(one).body, one.ino) for one in made)
        assert [one.code for one in self.do(m.Steps(steps)).outcomes] == [0] * len(names)

    def tree(self, ino=ROOT_INODE, prefix=""):
        found = {}
        with self.store.read() as txn:
            entries = {key: records.DENTRY.decode(key, value) for key, value in txn.range(*keys.under(b"D", ino))}
            inodes = {key: records.INODE.require(txn, keys.inode(entry.ino)) for key, entry in entries.items()}
        for key, one in inodes.items():
            path = prefix + keys.name_of(key).decode()
            found |= {path: (one.ino, one.mode, one.size_bytes * one.is_file)} | self.tree(one.ino, path + "/")
        return found
