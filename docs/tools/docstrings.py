"""An extension of Griffe that converts RustRay's docstrings to Markdown, for the API reference.

The docstrings are written for `help()`. Sections have underlined titles as in NumPy, but an entry is "name: text", and
an example is plain code. No parser of Griffe reads this form.
"""

from __future__ import annotations

import re
import textwrap

import griffe

TITLE = re.compile(r"^(\S.*)\n-{3,}\n", re.MULTILINE)
ENTRY = re.compile(r"^(\w+(?:, \w+)*)( \(.*?\))?: ", re.MULTILINE)
INDENTED_CODE = re.compile(r"(?<=\n\n)((?: {4}.*\n+)+)")


class ToMarkdown(griffe.Extension):
    def on_instance(self, *, obj: griffe.Object, **_context: object) -> None:
        if obj.docstring is not None:
            obj.docstring.value = to_markdown(obj.docstring.value)


def to_markdown(docstring: str) -> str:
    introduction, *sections = TITLE.split(docstring + "\n")
    parts = INDENTED_CODE.split(introduction)
    blocks = [_code(part) if number % 2 else _with_links(part) for number, part in enumerate(parts)]
    for title, text in zip(sections[::2], sections[1::2], strict=True):
        blocks.append(f"**{title}**")
        if title in ("Example", "Examples"):
            blocks.append(_code(text))
        else:
            blocks.append(_with_links(ENTRY.sub(r"\n`\1`\2\n:   ", text)))
    return "\n\n".join(blocks)


def _code(text: str) -> str:
    return f"```python\n{textwrap.dedent(text).strip()}\n```"


def _with_links(text: str) -> str:
    """Link names such as `rustray.get`, if the reference has them, and pages such as docs/objects.md."""
    text = re.sub(r"(?<!`)`(rustray\.[\w.]+)`", r'<autoref identifier="\1" optional>`\1`</autoref>', text)
    return re.sub(r"`?docs/([\w/-]+\.md)`?", r"[docs/\1](../\1)", text)
