"""Pickles the functions and arguments of calls, and their results. The caller and its workers both use it."""
