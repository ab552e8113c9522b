# Before every commit: the fixes of ruff, and then all of lint. Once: .venv/bin/pre-commit install
repos:
  - repo: local
    hooks:
      - id: ruff-check
        name: ruff check
        entry: .venv/bin/ruff check --fix --force-exclude
        language: system
        types: [python]
      - id: ruff-format
        name: ruff format
        entry: .venv/bin/ruff format --force-exclude
        language: system
        types: [python]
      - id: lint
        name: tools/test --lint
        entry: tools/test --lint
        language: system
        pass_filenames: false
        always_run: true
