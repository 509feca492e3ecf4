
# Completes the command after `--` as if it were typed without `tenure run`.
_tenure_or_command() {
    local i
    for ((i = 1; i < COMP_CWORD; i++)); do
        [[ ${COMP_WORDS[i]} == -- ]] || continue
        if declare -F _command_offset >/dev/null; then
            # This function comes from the package bash-completion.
            _command_offset $((i + 1))
        elif ((COMP_CWORD == i + 1)); then
            COMPREPLY=($(compgen -c -- "$2"))
        else
            COMPREPLY=()
        fi
        return
    done
    _tenure "$@"
}
complete -F _tenure_or_command -o bashdefault -o default tenure
