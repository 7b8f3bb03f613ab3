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
    runs-on: ubuntu-latest
    timeout-minutes: 240
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/setup-python@v5
        with:
          python-version: "3.14"
      # Without root, the tests of partitions, SSH and Slurm would be skipped.
      - run: sudo env "PATH=$PATH" PYTHON=python3.14 ./install.sh test all
