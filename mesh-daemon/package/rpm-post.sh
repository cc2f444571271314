# Members may use the API socket, like those of the docker group.
getent group mesh >/dev/null || groupadd --system mesh
getent group mesh-read >/dev/null || groupadd --system mesh-read
if [ -d /run/systemd/system ]; then
    systemctl daemon-reload
fi
if [ "$1" = 1 ]; then
    systemctl preset --quiet meshd.service meshd-drain.service || true
elif ! /usr/bin/meshd node --validate; then
    # Do not stop a running daemon if the new one would fail to start.
    echo "mesh: the previous meshd is still running; fix the error above, then run: systemctl restart meshd" >&2
elif [ -d /run/systemd/system ]; then
    systemctl try-restart meshd.service || true
fi
