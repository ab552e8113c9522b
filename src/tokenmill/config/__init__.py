"""Turn YAML files and ``--set`` overrides into typed, frozen dataclasses.

    file.yaml ──yaml_limits──► yaml_values ──► values ──► a dataclass
                                                 └── custom: a user's class, by its dotted name

``differences`` compares two configs, and ``allowed_code`` lists the modules that a checkpoint may import.
``typos`` corrects a misspelt flag or command. ``values`` does not import the YAML parser, so workers can
build their configs without that cost.
"""
