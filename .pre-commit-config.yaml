# Runs the checks of `make check` before each commit. Enable it with `.venv/bin/pre-commit install`.
# The hooks use the tools in .venv, which `make check` installs, so that all versions come from one lock file.
repos:
  - repo: local
    hooks:
      - id: ruff-check
        name: ruff check
        entry: .venv/bin/ruff check --force-exclude
        language: unsupported
        types_or: [python, pyi]
        require_serial: true
      - id: ruff-format
        name: ruff format
        entry: .venv/bin/ruff format --check --force-exclude
        language: unsupported
        types_or: [python, pyi]
        require_serial: true
      - id: mypy
        name: mypy
        entry: .venv/bin/mypy
        language: unsupported
        types_or: [python, pyi]
        pass_filenames: false
        require_serial: true
      - id: import-linter
        name: import-linter
        entry: .venv/bin/lint-imports --no-logo
        language: unsupported
        pass_filenames: false
        require_serial: true
