#!/bin/sh
# Trains a chat model on this machine in about so many minutes, then talks to it. PREFERENCES may be "[]": no DPO.
#   launchers/chat_model.sh RUN_DIR MINUTES DOCUMENTS CONVERSATIONS PREFERENCES [OPTION...]
# Options are those of `tokenmill run`, such as --gpus 2 or --items high-signal.
set -eu
[ $# -ge 5 ] || { echo "usage: $0 RUN_DIR MINUTES DOCUMENTS CONVERSATIONS PREFERENCES [OPTION...]" >&2; exit 2; }
run=$1 minutes=$2 documents=$3 conversations=$4 preferences=$5
shift 5

tokenmill run chat-model --run-dir "$run" --minutes "$minutes" --data "$documents" \
    --conversations "$conversations" --set "inputs.preferences=$preferences" "$@"
tokenmill chat "$run" --temperature 0.7
