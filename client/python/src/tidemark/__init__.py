"""Reads and writes Tidemark tables over Arrow Flight."""
