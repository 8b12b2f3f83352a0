"""Turns calls into jobs and follows them, through `mutirao tool bridge`. Starts a private cluster if there is none."""
