"""The tf.data source. TensorFlow is installed by hand: it is large, and asks for older versions of what others use."""

import random
import subprocess
import sys

import pytest


def test_all_files_come_in_another_order_each_epoch(cluster, here, there):
    pytest.importorskip("tensorflow", reason="NOT TESTED: tensorflow is not installed: pip install tensorflow-cpu")
    from shoalfs.tensorflow import file_dataset

    data = {f"{here}/{n}": random.Random(n).randbytes(n * 50) for n in range(300)}
    for path, content in data.items():
        (there / path.rsplit("/")[-1]).write_bytes(content)
    source = file_dataset(list(data), read_together=64, state=str(cluster.state))
    epochs = [[(path.decode(), content) for path, content in source.as_numpy_iterator()] for _ in range(2)]
    for epoch in epochs:
        assert len(epoch) == len(data)
        assert dict(epoch) == data
    assert epochs[0] != epochs[1]
    ranks = [file_dataset(list(data), rank=rank, ranks=2, epoch=1, state=str(cluster.state)) for rank in range(2)]
    for rank, part in enumerate(ranks):
        contents = part.map(lambda path, content: content).batch(64).prefetch(2).unbatch()
        assert list(contents.as_numpy_iterator()) == [content for _, content in epochs[1][rank::2]]
    with pytest.raises(Exception, match=f"{here}/none"):
        list(file_dataset([f"{here}/none"], state=str(cluster.state)))


def test_without_tensorflow_the_message_says_what_to_install():
    program = "import sys; sys.modules['tensorflow'] = None; import shoalfs.tensorflow"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert done.stderr.splitlines()[-1] == "ImportError: tensorflow is not installed: pip install tensorflow-cpu"
