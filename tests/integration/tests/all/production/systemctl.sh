#!/bin/bash
# Stands in for systemd: runs the unit's ExecStart as root and without its sandbox.
set -euo pipefail
unit=/etc/systemd/system/${*: -1}.service
case "$1" in
    enable | start)
        id "$(sed -n 's/^User=//p' "$unit")" >/dev/null
        $(sed -n 's/^ExecStart=//p' "$unit") </dev/null >>/run/tidemarkd.log 2>&1 &
        echo $! >/run/tidemarkd.pid
        ;;
    stop)
        kill "$(</run/tidemarkd.pid)"
        while kill -0 "$(</run/tidemarkd.pid)" 2>/dev/null; do sleep 0.1; done
        ;;
    *) exit 1 ;;
esac
