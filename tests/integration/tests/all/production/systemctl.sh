#!/bin/bash
# Stands in for systemd: runs the unit's commands as root and without its sandbox.
set -euo pipefail
unit=/etc/systemd/system/${*: -1}.service
case "$1" in
    enable | start)
        id "$(sed -n 's/^User=//p' "$unit")" >/dev/null
        INIT=
        for file in $(sed -n 's/^EnvironmentFile=-//p' "$unit"); do
            if [[ -e $file ]]; then source "$file"; fi
        done
        eval "exec $(sed -n 's/^ExecStart=//p' "$unit")" </dev/null >>/run/tidemarkd.log 2>&1 &
        echo $! >/run/tidemarkd.pid
        $(sed -n 's/^ExecStartPost=+//p' "$unit")
        ;;
    stop)
        kill "$(</run/tidemarkd.pid)"
        while kill -0 "$(</run/tidemarkd.pid)" 2>/dev/null; do sleep 0.1; done
        ;;
    *) exit 1 ;;
esac
