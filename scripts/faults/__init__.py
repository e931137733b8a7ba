"""The harnesses of ``stress`` and ``soak``."""
