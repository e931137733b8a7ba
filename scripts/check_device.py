"""The same as ``elastic-train check-device``."""

import sys

from elastic_train.cli import main

if __name__ == "__main__":
    main(["check-device", *sys.argv[1:]])
