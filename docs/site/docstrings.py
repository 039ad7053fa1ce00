"""What the reference would misread in docstrings, written so that it does not."""

from __future__ import annotations

import re
from typing import Any

from griffe import Extension, Object

_CHOICES = re.compile(r"^(\s*[\w, ]+ : )\{(.+)\}", re.MULTILINE)
_CODE = r"``[^`]+``|`[^`]+`|(?<=\n\n)(?: {4}.*\n?)+"  # spans and indented blocks, which Markdown escapes itself
_PRODUCT = re.compile(rf"({_CODE})|<(?=\w)")


class Docstrings(Extension):
    """Change the docstring of every object before it is parsed.

    A type such as ``{1, 2, inf}`` becomes ``1, 2 or inf``: NumPy's convention takes the first for the default, and ours is in
    the signature. An inner product <a, b> is text, and no element of HTML.
    """

    def on_object(self, *, obj: Object, **_: Any) -> None:
        """Change one docstring; its examples are code, and stay."""
        if obj.docstring:
            text, heading, examples = obj.docstring.value.partition("\nExamples\n---")
            text = _CHOICES.sub(lambda found: found[1] + _in_words(found[2]), text)
            obj.docstring.value = _PRODUCT.sub(lambda found: found[1] or "&lt;", text) + heading + examples


def _in_words(choices: str) -> str:
    *first, last = choices.split(", ")
    return f"{', '.join(first)} or {last}" if first else last
