"""Modules that the probe imports by a computed name."""
