complete --command PROGRAM --no-files --keep-order \
    --arguments '(command PROGRAM completion fish --line=(commandline --current-process --cut-at-cursor | string collect) 2>/dev/null)'
