"""Markdown utilities for the reference pages."""

import re


def escape(text: str) -> str:
    """Escape Markdown's special characters."""
    return re.sub(r"([|<>*_\[\]])", r"\\\1", text)
