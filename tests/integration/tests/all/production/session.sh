# Precedes every script that runs on the operator's machine. Its directory is the current one.

export HOME="$PWD" PATH="$PWD/dist/bin:$PATH"

ssh() { $(<"launchers/$1") bash -c "${*:2}"; }

# Exit code 3 means that nothing was changed and that the command should be repeated, as on a busy machine.
tidemark() {
    local status
    while status=0 && command tidemark --timeout 2m "$@" || status=$?; ((status == 3)); do sleep 1; done
    return "$status"
}

# Writes a row in each region, and reads it in the other.
exchange() {
    tidemark --profile east put telemetry "$1-east" m:temperature=1
    tidemark --profile west put telemetry "$1-west" m:temperature=2
    until tidemark --profile west get telemetry "$1-east" | grep temperature; do sleep 0.2; done
    until tidemark --profile east get telemetry "$1-west" | grep temperature; do sleep 0.2; done
}
