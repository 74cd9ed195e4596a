"""Usage: python3 scripts/bench-backfill.py MILLRACE_BINARY [ROWS]; see `scripts/bench --run backfill`."""

import os
import shutil
import sys
from tempfile import gettempdir

if len(sys.argv) not in (2, 3):
    sys.exit(__doc__)
os.environ["MILLRACE"] = os.path.abspath(shutil.which(sys.argv[1]) or sys.argv[1])
rows = [f"--rows={count}" for count in sys.argv[2:]]
os.execlp("bash", "bash", f"{sys.path[0]}/bench", gettempdir(), "--run=backfill", "--json", *rows)
