"""A hook of MkDocs that gives the site the same layout as the repository.

MkDocs reads only docs/. But README.md is the start page, and pages link to other files outside docs/. This hook adds
each linked file under its path in the repository. So one relative link works both on GitHub and in the site.
"""

from __future__ import annotations

import os
import re
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files, InclusionLevel

LINK = re.compile(r"\]\(([^)#:]+)[)#]")
LANGUAGES = {
    ".proto": "protobuf",
    ".py": "python",
    ".sh": "bash",
    ".toml": "toml",
    ".yaml": "yaml",
    ".yml": "yaml",
}
"""Linked files with these suffixes are shown as pages. The browser downloads other files, such as notebooks."""


class SourcePage(File):
    """A page that shows the text of a source file."""

    def __init__(self, path: str, root: Path, site_dir: str) -> None:
        super().__init__(path, None, site_dir, use_directory_urls=False, dest_uri=f"{path}.html")
        language, text = LANGUAGES[Path(path).suffix], (root / path).read_text(encoding="utf-8")
        self.content_string = f"# {path}\n\n`````{language}\n{text}\n`````\n"

    def is_documentation_page(self) -> bool:
        return True


def on_files(files: Files, config: MkDocsConfig) -> Files:
    root = Path(config.config_file_path).parent
    in_docs = [file for file in files if file.src_dir == config.docs_dir]
    site = Files(file for file in files if file not in in_docs)  # the files of the theme
    waiting = ["README.md", *(f"docs/{file.src_uri}" for file in in_docs if file.inclusion.is_included())]
    while waiting:
        path = waiting.pop()
        if path in site.src_uris or path.startswith("../") or not (root / path).is_file():
            continue  # MkDocs reports the links to missing files
        if Path(path).suffix in LANGUAGES:
            file: File = SourcePage(path, root, config.site_dir)
        else:
            file = File(path, str(root), config.site_dir, config.use_directory_urls)
        is_page = path.endswith(".md")
        needs_nav = is_page and path.startswith("docs/")
        file.inclusion = InclusionLevel.INCLUDED if needs_nav else InclusionLevel.NOT_IN_NAV
        site.append(file)
        if is_page:
            links = LINK.findall(file.content_string)
            waiting += [os.path.normpath(Path(path).parent / link) for link in links]
    return site


def on_page_markdown(markdown: str, **_context: object) -> str:
    r"""In a table, GitHub needs `a\|b` for the code `a|b`. MkDocs would show the backslash."""

    def unescape(row: re.Match[str]) -> str:
        return re.sub(r"`[^`]*`", lambda code: code[0].replace(r"\|", "|"), row[0])

    return re.sub(r"^\|.*", unescape, markdown, flags=re.MULTILINE)
