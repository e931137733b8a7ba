"""The command line, as a program for ``warm_server``.

A run forks Monarch's processes from its controller on a host where Python starts slowly. This program takes any host
for such a one, which spares each of those processes a second of imports.
"""

import math
from unittest.mock import patch

from elastic_train.cli import main
from elastic_train.replica.startup import warm_start

if __name__ == "__main__":
    with patch.object(warm_start, "_SLOW_S", -math.inf), patch.object(warm_start, "_read_monarch"):
        main()
