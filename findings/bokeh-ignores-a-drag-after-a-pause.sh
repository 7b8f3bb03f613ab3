#!/usr/bin/env bash
# In Bokeh 3.9.2, a drag with the box zoom does nothing if the mouse first rests with its button down. After 300 ms,
# BokehJS takes the gesture for a long press, even if no tool uses presses. It starts no drag until the button is released.
# The limit is `press_threshold` in core/ui_gestures.ts. This script needs Chromium, and an idle machine.
#
# Seen: a pause of 0 ms: zoomed. A pause of 400 ms: not zoomed.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install -q --disable-pip-version-check bokeh==3.9.2 playwright==1.65.2
cd "$folder"
"$folder/venv/bin/python" - <<'PYTHON'
import shutil

from bokeh.embed import file_html
from bokeh.plotting import figure
from playwright.sync_api import sync_playwright

plot = figure(tools="box_zoom", x_range=(0, 1))
plot.line([0, 1], [0, 1])
with sync_playwright() as playwright:
    browser = playwright.chromium.launch(executable_path=shutil.which("chromium"))
    for pause_ms, expected in [(0, True), (400, False)]:
        page = browser.new_page()
        page.set_content(file_html(plot, "inline"))
        page.wait_for_function("Bokeh.documents[0]?.is_idle")
        page.mouse.move(200, 200)
        page.mouse.down()
        page.wait_for_timeout(pause_ms)
        page.mouse.move(400, 400, steps=4)
        page.mouse.up()
        page.wait_for_timeout(500)
        has_zoomed = page.evaluate("Bokeh.documents[0].roots()[0].x_range.start > 0")
        print(f"A pause of {pause_ms} ms:", "zoomed" if has_zoomed else "not zoomed")
        if has_zoomed != expected:
            raise SystemExit("Changed: the drag has another result")
PYTHON
