"""A mount as before Linux 6.9, whose programs cannot go on: ``old_kernel_mount.py [PROGRAM.py ...] mount ...``."""

import runpy
import sys

from shoalfs.__main__ import main
from shoalfs.fs.fuse import takeover

takeover.can_resend = lambda init: False
if not sys.argv[1].endswith(".py"):
    sys.exit(main(sys.argv[1:]))
sys.argv.pop(0)
runpy.run_path(sys.argv[0])
