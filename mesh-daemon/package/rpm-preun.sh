if [ "$1" = 0 ]; then
    systemctl --quiet disable --now meshd-drain.service meshd.service || true
    # Remove the containers and data path that outlive the daemon. Stored state stays.
    if ! /usr/bin/meshd node --clean; then
        # If the configuration is invalid, clean up the default locations.
        /usr/bin/meshd node --clean --config-file /dev/null || true
        echo "mesh: cleanup may be incomplete; reboot to stop what is left" >&2
    fi
    if [ -d /var/lib/mesh ]; then
        echo "mesh: the node's state stays in /var/lib/mesh, with the volumes in containers/volumes and the backups in backups"
    fi
fi
