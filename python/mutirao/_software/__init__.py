"""Collects the packages and environments that calls need, and installs them on workers.

`packages=` and a Snakemake step's imports travel as a setup and a dataset, not as a bundle. Stored identities depend on
that form, and it also serves Windows and other platforms. Begin with `_packages`.
"""
