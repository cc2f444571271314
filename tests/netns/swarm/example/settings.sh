#!/bin/sh
# Writes the settings of curl and restic into a copy of the example.
# Usage: settings.sh OUTSIDE FLOATING, with the address of the repository, and that of $DOMAIN. `root.crt` is the authority's root.
set -eu
outside=$1
floating=$2

cat >.curlrc <<EOF
cacert = root.crt
resolve = $DOMAIN:80:$floating
resolve = $DOMAIN:443:$floating
max-time = 10
EOF

cat >restic.env <<EOF
RESTIC_REPOSITORY='rest:http://$outside:8000/'
RESTIC_PASSWORD='$(openssl rand -hex 8) \$ and spaces'
EOF
