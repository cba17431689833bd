"""What earlier releases have pickled names modules that have moved since."""

import pickle  # noqa: TID251 - users pickle clients, as multiprocessing does

import shoalfs

CLIENT_OF_0_2_0 = (
    b"cshoalfs.fs.api.sync_client\nClient\np0\n(ccopy_reg\n_reconstructor\np1\n(cshoalfs.fs.api.sync_c"
    b"lient\n_Connect\np2\nc__builtin__\nobject\np3\nNtp4\nRp5\n(dp6\nVtarget\np7\nV/mnt/shoal\np8\nsVoptions"
    b"\np9\n(dp10\nVroot\np11\nV/r\np12\nsVconfig\np13\nNsVstate\np14\nNsVbudget\np15\ng1\n(cshoalfs.fs.api.sh"
    b"ared\nBudget\np16\ng3\nNtp17\nRp18\n(lp19\nI268435456\naI268435456\nabssbtp20\nRp21\n."
)


def test_a_client_that_release_0_2_0_pickled_is_loaded(monkeypatch):
    connects = []
    monkeypatch.setattr(shoalfs.Client, "__init__", lambda self, connect: connects.append(connect))
    assert type(pickle.loads(CLIENT_OF_0_2_0)) is shoalfs.Client
    (connect,) = connects
    assert (connect.target, connect.options["root"]) == ("/mnt/shoal", "/r")
    assert type(connect.options["budget"]) is shoalfs.Budget


def test_the_old_name_of_an_adapter_gives_the_same_class():
    from shoalfs.client.adapters.read_ahead import ReadAhead

    assert pickle.loads(b"cshoalfs.fs.adapters.read_ahead\nReadAhead\n.") is ReadAhead
