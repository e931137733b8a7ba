"""Calls the function that is pickled in a file, and replaces the file's content with the result."""

import faulthandler
import pickle
import sys
from pathlib import Path

if __name__ == "__main__":
    # Reading device memory from the host is a crash.
    faulthandler.enable()
    file = Path(sys.argv[1])
    function, arguments, keywords = pickle.loads(file.read_bytes())
    file.write_bytes(pickle.dumps(function(*arguments, **keywords)))
