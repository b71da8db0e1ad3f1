#compdef PROGRAM
_PROGRAM() {
    local -a found
    local result=1
    found=(${(f)"$(command PROGRAM completion zsh --line="${words[1,CURRENT]}" 2>/dev/null)"})
    if [[ $PREFIX == '~'* ]]; then _files; return; fi
    # Lists show names, not whole paths.
    [[ $PREFIX == ?*/* ]] && compset -P '*/' && found=(${(M)found%%[^/]##/#})
    compadd -q -S / -- ${${(M)found:#*/}%/} && result=0
    compadd -- ${found:#*/} && result=0
    return result
}
if [[ $funcstack[1] == _PROGRAM ]]; then _PROGRAM "$@"; else compdef _PROGRAM PROGRAM; fi
