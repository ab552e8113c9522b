#!/bin/bash
# An srun that takes --environment=FILE, as on Alps. It starts no container: tasks find the file's name in a variable.
words=()
for word in "$@"; do
    case $word in
    --environment=*) export CONTAINER_ENVIRONMENT=${word#*=} ;;
    *) words+=("$word") ;;
    esac
done
exec "$(type -ap srun | grep -vxF "$0" | head -n 1)" "${words[@]}"
