# Completion of sidecar for bash. The program supplies the candidates; its exit code 1 asks for file names.
_sidecar() {
    local line=${COMP_LINE:0:COMP_POINT} words found candidate rest
    read -ra words <<<"$line"
    [[ $line == *[[:space:]] ]] && words+=("")
    COMPREPLY=()
    if ! found=$("${1/#\~/$HOME}" complete -- "${words[@]:1}" 2>/dev/null); then
        compopt -o default 2>/dev/null
        return 0
    fi
    # Bash replaces only the part of a word after its last = or :.
    local kept=${words[${#words[@]} - 1]%"$2"}
    while IFS=$'\t' read -r candidate rest; do
        [[ $candidate ]] && COMPREPLY+=("${candidate#"$kept"}")
    done <<<"$found"
    return 0
}
complete -F _sidecar sidecar
