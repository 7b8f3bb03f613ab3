name: All tests

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_call:  # release.yml needs these tests
  workflow_dispatch:

permissions:
  contents: read

jobs:
  test-all:
    strategy:
      fail-fast: false
      matrix:
        part: [source, notebook, loops, browser, maps, cluster, libraries, gpus, random, soak, slurm, engines, ssh]
    runs-on: ubuntu-latest
    timeout-minutes: 240
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      # Without root, the tests of partitions, SSH and Slurm would be skipped.
      - run: sudo env "PATH=$PATH" ./install.sh test all ${{ matrix.part }}

  coverage:
    if: github.event_name != 'push'  # a release does not wait for it
    runs-on: ubuntu-latest
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - run: python -m venv .venv
      - run: .venv/bin/pip install -c constraints.txt -e ".[jupyter,examples]" --group test-more --group lint --group docs
      - run: .venv/bin/python -m tests.coverage -n 4 --dist loadfile --max-worker-restart=0 -m "not slow"
      - run: .venv/bin/coverage html --fail-under=0
      - uses: actions/upload-artifact@v4
        with:
          name: coverage
          path: build/coverage
      # This step fails if the total is below `fail_under` in pyproject.toml.
      - run: .venv/bin/coverage report --format=markdown --sort=cover >> "$GITHUB_STEP_SUMMARY"
