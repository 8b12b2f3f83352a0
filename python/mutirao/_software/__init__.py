"""Collects the packages and environments that calls need, and installs them on workers."""
