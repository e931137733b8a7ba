"""Commands that plan or check a run: ``doctor``, ``planning`` (the dry run), ``simulation``, ``sweep``."""
