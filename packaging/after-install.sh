#!/bin/sh
# Creates the service user and reloads systemd. Restarts the broker only if it was already running.
set -e
systemd-sysusers tailwater.conf
if [ -d /run/systemd/system ]; then
  systemctl daemon-reload
  systemctl try-restart tailwater.service
fi
