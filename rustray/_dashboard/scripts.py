"""The JavaScript that draws the panels, in notebooks and in the pages of the Jupyter server."""

import json
from pathlib import Path

HERE = Path(__file__).parent


def script_with(main: Path) -> str:
    """Return one script that ends with `main`. A widget cannot import other files, so they are joined."""
    style = (HERE / "dashboard.css").read_text(encoding="utf-8")
    files = (
        HERE / "elements.js",
        HERE / "nodes.js",
        HERE / "panel.js",
        HERE / "curves.js",
        HERE / "feed.js",
        main,
    )
    return f"const STYLE = {json.dumps(style)};\n" + "".join(
        file.read_text(encoding="utf-8") for file in files
    )
