"""Detect the programming language of a file from its name or its shebang line.

The code filters and the reader of source files use this module. Language names and extensions follow linguist
(github.com/github-linguist/linguist, languages.yml). The code itself is not inspected, so a shared extension
maps to its most common language: ``.h`` is C, ``.m`` Objective-C, ``.pl`` Perl, ``.v`` Verilog, ``.ts``
TypeScript and ``.cls`` TeX.

A file's language is unknown if it has no known shebang, and neither linguist's common languages nor Pygments
list its name or its last suffix. Other patterns of Pygments, such as ``Kconfig*`` and ``*.html.j2``, do not
count, nor do keys and certificates (``*.pem``).
"""

import re
from collections.abc import Mapping
from functools import lru_cache

_EXTENSIONS = """
ABAP: abap
Ada: adb ads ada
Agda: agda
Assembly: s asm nasm inc
Awk: awk gawk
Batchfile: bat cmd
BibTeX: bib
Bluespec: bsv
C: c h
C#: cs csx
C++: cc cpp cxx c++ hh hpp hxx h++ ipp tpp inl
CMake: cmake
CSS: css
CSV: csv tsv
CUDA: cu cuh
Clojure: clj cljs cljc edn
CoffeeScript: coffee
Common Lisp: lisp cl lsp asd
Crystal: cr
Cython: pyx pxd pxi
D: d di
Dart: dart
Diff: diff patch
Dockerfile: dockerfile
Elixir: ex exs
Elm: elm
Emacs Lisp: el
Erlang: erl hrl escript
F#: fs fsi fsx
Fortran: f for f77 f90 f95 f03 f08
GLSL: glsl vert frag geom comp
GraphQL: graphql gql
Graphviz (DOT): dot gv
Go: go
Groovy: groovy gradle
HCL: hcl tf tfvars
HTML: html htm xhtml
Haskell: hs lhs
Idris: idr
INI: ini cfg
Isabelle: thy
JSON: json jsonl geojson webmanifest
Java: java
Java Properties: properties
JavaScript: js mjs cjs jsx
Julia: jl
Jupyter Notebook: ipynb
Kotlin: kt kts
LLVM: ll
Lean: lean
Less: less
Lua: lua
M4: m4
Makefile: mk mak make
Markdown: md markdown mkd
Mathematica: wl nb mathematica
Motorola 68K Assembly: x68
Nim: nim nims
Nix: nix
OCaml: ml mli
Objective-C: m
Objective-C++: mm
PHP: php php3 php4 php5 phtml
PO: po pot
Pascal: pas dpr lpr
Perl: pl pm t pod
PowerShell: ps1 psm1 psd1
Prolog: pro prolog
Protocol Buffer: proto
Python: py pyi pyw
R: r rmd
Racket: rkt
Roff: roff nr tmac
Roff Manpage: 1 2 3 4 5 6 7 8 9 man
Ruby: rb rake gemspec
Rust: rs
SMT: smt smt2
SQL: sql ddl
SVG: svg
Scala: scala sbt sc
Scheme: scm ss sld
Sass: sass
SCSS: scss
Shell: sh bash zsh ksh
Smalltalk: st
Solidity: sol
Stan: stan
Standard ML: sml sig
Starlark: bzl bazel star
Swift: swift
SystemVerilog: sv svh
TOML: toml
Tcl: tcl tk
TeX: tex sty cls ltx dtx
Text: txt
Thrift: thrift
TypeScript: ts mts cts tsx
VHDL: vhd vhdl
Verilog: v vh
Vim Script: vim
Visual Basic .NET: vb
Vue: vue
Svelte: svelte
Web Ontology Language: owl
WebAssembly: wat wast
XML: xml xsd xsl xslt rss wsdl
YAML: yml yaml
Yacc: y yacc
Zig: zig
reStructuredText: rst rest
"""
_NAMES = """
Batchfile: autoexec.bat
CMake: cmakelists.txt
Dockerfile: dockerfile containerfile
Go Module: go.mod
Java Properties: gradle.properties
JSON: .eslintrc .babelrc composer.lock
Makefile: makefile gnumakefile makefile.am makefile.in
Meson: meson.build meson_options.txt
Perl: cpanfile makefile.pl
Ruby: gemfile rakefile vagrantfile podfile
Shell: .bashrc .bash_profile .profile .zshrc configure
Starlark: build workspace
TOML: cargo.lock pipfile poetry.lock
Text: readme license licence copying notice authors changelog
Vim Script: .vimrc
"""
_INTERPRETERS = """
Awk: awk gawk mawk
JavaScript: node nodejs
Lua: lua
PHP: php
Perl: perl
Python: python python2 python3 pypy
R: rscript
Ruby: ruby
Shell: sh bash dash zsh ksh ash
Tcl: tclsh wish
Erlang: escript
"""
_SHEBANG = re.compile(r"#![ \t]*(?:\S*/)?(?:env[ \t]+(?:-S[ \t]+)?)?(?:\S*/)?([A-Za-z]+[0-9]?)")


@lru_cache(maxsize=3)
def table(text: str) -> Mapping[str, str]:
    """Parse one of the tables above into a map from extension, file name or interpreter to language.

    If a key occurs twice, its first entry wins.
    """
    languages: dict[str, str] = {}
    for line in text.strip().splitlines():
        language, _, words = line.partition(": ")
        for word in words.split():
            languages.setdefault(word, language)
    return languages


LANGUAGES = frozenset(
    language for text in (_EXTENSIONS, _NAMES, _INTERPRETERS) for language in table(text).values()
)
"""The names of all languages that can be detected."""


def language_of(path: str, text: str = "") -> str:
    """Return a file's language from its name, or else from its shebang line, or "" if unknown.

    >>> language_of("src/a.py"), language_of("Makefile"), language_of("bin/x", "#!/usr/bin/env bash")
    ('Python', 'Makefile', 'Shell')
    """
    name = path.replace("\\", "/").rpartition("/")[2].lower()
    known = table(_NAMES).get(name)
    if known:
        return known
    _, dot, extension = name.rpartition(".")
    if dot and extension in table(_EXTENSIONS):
        return table(_EXTENSIONS)[extension]
    shebang = _SHEBANG.match(text)
    if not shebang:
        return ""
    program = shebang[1].lower()
    return table(_INTERPRETERS).get(program) or table(_INTERPRETERS).get(program.rstrip("0123456789"), "")
