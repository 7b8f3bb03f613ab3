# The hooks use the pinned tools that `./install.sh test more` has installed into .venv, so they download nothing.
repos:
  - repo: local
    hooks:
      - id: ruff
        name: ruff check
        entry: .venv/bin/ruff check --fix --force-exclude
        language: system
        types_or: [python, pyi]
      - id: format
        name: ruff format
        entry: .venv/bin/ruff format --force-exclude
        language: system
        types_or: [python, pyi, markdown]
      - id: mypy
        name: mypy
        entry: .venv/bin/mypy
        language: system
        types_or: [python, pyi, toml]
        pass_filenames: false
      - id: imports
        name: import-linter
        entry: .venv/bin/lint-imports --no-cache --no-logo
        language: system
        types_or: [python, toml]
        pass_filenames: false
