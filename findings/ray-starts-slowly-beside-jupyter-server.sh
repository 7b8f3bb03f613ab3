#!/usr/bin/env bash
# Ray 2.60.1 with jupyter-events 0.12.1, which JupyterLab needs: `import ray` takes several times as long, although Ray does
# not use Jupyter. jupyter-events installs jsonschema's optional package rfc3987-syntax 1.1.0. jsonschema 4.26.0 imports
# it if it exists, and that import builds dozens of parsers. Each worker and each new actor process of Ray pays this time.
#
# Seen: CPU time of the import: 894 ms alone, 3419 ms with jupyter-events, 1168 ms after removing rfc3987-syntax
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
install() { "$folder/venv/bin/pip" install -q --disable-pip-version-check "$@"; }
cpu_ms() { "$folder/venv/bin/python" -c 'import ray, time; print(round(1000 * time.process_time()))'; }

install ray==2.60.1 jsonschema==4.26.0
alone=$(cpu_ms)
printf '%s\n' rfc3987-syntax==1.1.0 lark==1.3.1 >"$folder/constraints.txt"
install -c "$folder/constraints.txt" jupyter-events==0.12.1
beside=$(cpu_ms)
"$folder/venv/bin/pip" uninstall -q -y rfc3987-syntax
without=$(cpu_ms)

echo "CPU time of the import: $alone ms alone, $beside ms with jupyter-events, $without ms after removing rfc3987-syntax"
if [ "$beside" -lt $((2 * alone)) ] || [ "$beside" -lt $((2 * without)) ]; then
    echo "Changed: rfc3987-syntax no longer doubles this time"
    exit 1
fi
