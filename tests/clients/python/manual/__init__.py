"""Reads the pages of the manual and runs them: see README.md."""
