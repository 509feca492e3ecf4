
# Completes the command after `--` as if it were typed without `tenure run`.
function __fish_tenure_command
    set -l words (commandline -opc)
    set -l command $words[(math (contains -i -- -- $words) + 1)..-1]
    string join ' ' -- (string escape -- $command) (commandline -ct)
end
complete -c tenure -n 'contains -- -- (commandline -opc)' -f -a '(complete -C (__fish_tenure_command))'
