#!/usr/bin/env bash
# IPython 9.18.1: the line magic `%time` changes some string literals of its statement, so the timed call gets other
# arguments than the same call without it. The magic splits its line as a shell does, and joins the words with one space.
# A literal survives if a space precedes its quote. Directly after a parenthesis or `=`, its runs of spaces become one.
# `%%time` is not affected.
#
# Seen: plain: 6, %time: 3, %time with a keyword: 3, %time with a space before the quote: 6, %%time: 6
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install -q --disable-pip-version-check ipython==9.18.1
export HOME=$folder
"$folder/venv/bin/python" - <<'PYTHON'
from IPython.core.interactiveshell import InteractiveShell
from IPython.utils.capture import capture_output

CELLS = {
    "plain": 'length = len("a    b")',
    "%time": '%time length = len("a    b")',
    "%time with a keyword": '%time length = len(dict(sep="a    b")["sep"])',
    "%time with a space before the quote": '%time length = len( "a    b")',
    "%%time": '%%time\nlength = len("a    b")',
}

shell = InteractiveShell.instance()
lengths = []
for name, cell in CELLS.items():
    with capture_output():
        shell.run_cell(cell).raise_error()
    lengths.append(shell.user_ns.pop("length"))
    print(f"{name}: {lengths[-1]}")
assert lengths == [6, 3, 3, 6, 6], "Changed"
PYTHON
