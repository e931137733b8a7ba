"""Generates the reference pages from the code. Each page has a module of its name, with a function ``page``."""
