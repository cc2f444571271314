#!/bin/sh
# The stand-in's entry point: what compose.yml relies on in the public PostgreSQL image.
set -eu
as_postgres="/usr/bin/setpriv --reuid postgres --regid postgres --clear-groups"
chown postgres "$PGDATA" /run/postgresql
chmod 700 "$PGDATA"
if [ ! -s "$PGDATA/PG_VERSION" ]; then
    $as_postgres initdb --no-sync --no-locale --encoding UTF8 --username "$POSTGRES_USER" \
        --pwfile "$POSTGRES_PASSWORD_FILE" --auth-local trust --auth-host scram-sha-256
    echo "host all all all scram-sha-256" >>"$PGDATA/pg_hba.conf"
    echo "create database $POSTGRES_DB" | $as_postgres postgres --single postgres
fi
exec $as_postgres "$@" -h '*' -c jit=off
