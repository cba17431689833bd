"""The Python client: files of a cluster without a mount."""

import sys

from shoalfs.client.pickled_paths import PickledPaths

sys.meta_path.append(PickledPaths())
