# Users do not install with constraints.txt. This workflow shows when a new release of a dependency breaks RustRay.
name: Newest dependencies

on:
  schedule:
    - cron: "43 4 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-latest
    timeout-minutes: 45
    env:
      PYTHON: python3.15
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/setup-python@v5
        with:
          python-version: "3.15"
      - name: Remove all pins, except for the tools that check the source
        run: sed -i -n -E '/^(ruff|mypy)==/p' constraints.txt
      - run: ./install.sh test && ./install.sh test more
