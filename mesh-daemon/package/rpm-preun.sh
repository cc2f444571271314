if [ "$1" = 0 ]; then
    systemctl --quiet disable --now meshd-drain.service meshd.service || true
    # What the service leaves running goes too; what is stored stays.
    if ! /usr/bin/meshd node --clean; then
        # With a typing error in the configuration, at least what is in the default places goes.
        /usr/bin/meshd node --clean --config-file /dev/null || true
        echo "mesh: something may still run here; a restart of the machine ends it" >&2
    fi
fi
