#compdef sidecar
# Completion of sidecar for zsh. The program supplies the candidates; its exit code 1 asks for file names.
_sidecar() {
    local found
    local -a candidates
    if ! found=$(${(Q)~words[1]} complete -- "${(@Q)words[2,CURRENT-1]}" "$PREFIX" 2>/dev/null); then
        compset -P '--*='
        _files
        return
    fi
    candidates=(${(f)found})
    candidates=(${candidates//$'\t'/:})
    _describe sidecar candidates
}
if [[ $funcstack[1] == _sidecar ]]; then
    _sidecar "$@"
else
    compdef _sidecar sidecar
fi
