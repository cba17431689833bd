"""Forces the route of a process when it imports the mount, so other commands stay as they are (`../choice.py`)."""

import os
import runpy
import sys
from importlib.machinery import PathFinder

HERE = os.path.dirname(__file__)


class Forcing:
    """A finder for one module, whose loader then runs `forced.py`."""

    def find_spec(self, name, path, target=None):
        if name != "shoalfs.fs.fuse.mount":
            return None
        others = (finder.find_spec(name, path, target) for finder in sys.meta_path if not isinstance(finder, Forcing))
        spec = next(filter(None, others))
        execute = spec.loader.exec_module

        def execute_and_force(module):
            execute(module)
            forced = runpy.run_path(os.path.join(os.path.dirname(HERE), "forced.py"))
            forced["force"](os.environ["SHOAL_TEST_ROUTE"])

        spec.loader.exec_module = execute_and_force
        return spec


if __name__ == "sitecustomize" and (hidden := PathFinder.find_spec(__name__, [one for one in sys.path if one != HERE])):
    runpy.run_path(hidden.origin)  # as that of a planted fault; a fork has run it already
sys.meta_path.insert(0, Forcing())
