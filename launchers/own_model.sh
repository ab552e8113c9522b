#!/bin/sh
# Trains a small language model on your own documents on this machine, then lists kept and dropped documents.
#   launchers/own_model.sh INPUT [RUN_DIR]        INPUT: a file, a folder, or a glob in quotes: "my-texts/*.jsonl"
set -eu
[ $# -ge 1 ] || { echo "usage: $0 INPUT [RUN_DIR]" >&2; exit 2; }
run=${2:-runs/own-model}

tokenmill run own-model --run-dir "$run" --executor processes --data "$1"
tokenmill inspect "$run"
