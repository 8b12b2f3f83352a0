"""Sends the files of calls and saves their outputs. Notices when a call has missed one of the caller's files."""
