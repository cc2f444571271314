if [ "$1" = 0 ]; then
    systemctl --quiet disable --now meshd-drain.service meshd.service || true
    # What the service leaves running goes too; what is stored stays.
    # A typing error in the configuration must not leave containers without their files.
    /usr/bin/meshd node --clean || /usr/bin/meshd node --clean --config-file /dev/null ||
        echo "mesh: something may still run here; a restart of the machine ends it" >&2
fi
