# Completion of sidecar for fish. The program supplies the candidates; its exit code 1 asks for file names.
function __sidecar_candidates
    set -l words (commandline -opc)
    set -l word (commandline -ct)
    $words[1] complete -- $words[2..] "$word" 2>/dev/null
    or __fish_complete_path "$word"
end
complete -c sidecar -f -a '(__sidecar_candidates)'
