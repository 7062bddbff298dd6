#!/bin/sh
# Stops the broker when the package is removed, but not on upgrade. Keeps the data directory and the service user.
set -e
case $1 in
  remove | 0)
    if [ -d /run/systemd/system ]; then systemctl disable --now tailwater.service; fi
    ;;
esac
