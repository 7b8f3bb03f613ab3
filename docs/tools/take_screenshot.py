"""Take the picture of README.md: JupyterLab in Chromium, while a loop cross-validates random forests.

    python -m docs.tools.take_screenshot

It starts JupyterLab as the browser tests do, with empty folders. So the picture shows no other clusters or runs.
"""

from __future__ import annotations

import io
import os
import re
import tempfile
from pathlib import Path

import nbformat
from nbformat.v4 import new_code_cell, new_notebook
from PIL import Image
from playwright.sync_api import Page

from tests.browser.chromium import running_browser
from tests.browser.lab import Lab, running_lab
from tests.browser.notebook import cell_with, kernel_is_ready, run_cell
from tests.browser.sidebar import open_sidebar

PICTURE = Path(__file__).resolve().parents[1] / "jupyterlab.png"
CLUSTER = "laptop"
SETUP = """\
%load_ext rustray
%rustray init"""
DATA = """\
from sklearn.datasets import load_digits
from sklearn.ensemble import RandomForestClassifier
from sklearn.model_selection import cross_val_score

X, y = load_digits(return_X_y=True)
sizes = range(1, 101)"""
LOOP = """\
%%remote --map
scores = []
for trees in sizes:
    forest = RandomForestClassifier(trees, random_state=0)
    scores.append(cross_val_score(forest, X, y).mean())"""
MOSTLY_DONE = re.compile(r"\b[6-9]\d of 100")

SHOW_DASHBOARD = """async name => {
  const { commands, shell } = jupyterapp;
  const notebook = shell.currentWidget;
  await commands.execute("rustray:dashboard", { name, panel: "overview" });
  const dashboard = [...shell.widgets("main")].find(widget => widget.node.querySelector("iframe"));
  shell.add(dashboard, "main", { mode: "split-right", ref: notebook.id });
  shell.activateById(notebook.id);
  const dock = notebook.parent;
  const layout = dock.saveLayout();
  layout.main.sizes = [0.57, 0.43]; // two plots of the card fit side by side
  dock.restoreLayout(layout);
}"""


def start_loop(lab: Lab, page: Page) -> None:
    """Run the notebook between the sidebar and the dashboard. Return when most of the loop is done."""
    cells = [SETUP, DATA, LOOP]
    kernel = {"name": "python3", "display_name": "Python 3", "language": "python"}
    notebook = new_notebook(cells=list(map(new_code_cell, cells)), metadata={"kernelspec": kernel})
    nbformat.write(notebook, lab.notebooks / "digits.ipynb")
    page.goto(lab.page("digits", "digits.ipynb"))
    kernel_is_ready(page)
    open_sidebar(page)
    page.evaluate(SHOW_DASHBOARD, CLUSTER)
    for cell in cells:
        run_cell(cell_with(page, cell.splitlines()[0]))
    cell_with(page, "%%remote").get_by_text(MOSTLY_DONE).wait_for(timeout=300_000)


def main() -> None:
    command = ["jupyter", "rustray", "start", "--name", CLUSTER, "--lab", "--"]
    with tempfile.TemporaryDirectory() as runtime, tempfile.TemporaryDirectory() as folder:
        os.environ.update(
            JUPYTER_RUNTIME_DIR=runtime, RUSTRAY_RUNTIME_DIR=runtime, RUSTRAY_DATA_DIR=f"{folder}/rustray"
        )
        with running_lab(Path(folder), command=command) as lab, running_browser() as browser:
            page = browser.new_page(viewport={"width": 1680, "height": 860}, device_scale_factor=1.25)
            start_loop(lab, page)
            picture = Image.open(io.BytesIO(page.screenshot())).convert("RGB")
    # A palette needs a third of the space. Without `kmeans`, the grey areas get a tint.
    picture.quantize(method=Image.Quantize.MAXCOVERAGE, kmeans=1000).save(PICTURE, optimize=True)


if __name__ == "__main__":
    main()
