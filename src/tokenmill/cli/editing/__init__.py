"""Editor schemas, shell completion and ``tokenmill fields``: help with writing recipes and sites.

    config classes ──schema_builder──▶ recipe.schema.json ──▶ editors, and the reference in the manual
                                       site.schema.json   ──keys──▶ ``tokenmill fields``, completion
    commands ────────────────────────▶ commands.json ──completion──▶ candidates ──shells──▶ bash, zsh, fish

``tools/reference`` generates the three JSON files, and they ship with the package. Generating them imports
every entry and command, which takes seconds and needs all extras. Reading them is fast and needs no extras.

>>> from tokenmill.cli.editing.schemas import load_schema
>>> load_schema("site")["properties"]["partition"]["type"]
'string'
"""
