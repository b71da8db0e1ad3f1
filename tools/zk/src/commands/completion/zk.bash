_PROGRAM() {
    mapfile -t COMPREPLY < <(command PROGRAM completion bash --line="${COMP_LINE:0:COMP_POINT}" --replaced="$2" 2>/dev/null)
    if [[ ${COMPREPLY[0]-} == */ ]]; then compopt -o nospace; fi
}
complete -F _PROGRAM PROGRAM
