"""Tiered storage and encryption with real object stores."""
