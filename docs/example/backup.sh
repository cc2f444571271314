#!/bin/sh
# Dumps the database into /backups, and restores it from there.
set -eu
umask 077
cd /backups
PGPASSWORD=$(cat /run/secrets/db_password)
export PGPASSWORD

has_dump_within() {
    [ -n "$(find . -name '*.dump' -mmin "-$1")" ]
}

admin() {
    psql --quiet --dbname postgres --command "$1"
}

case ${1:-} in
now)
    name=$(date -u +%Y-%m-%dT%H%M%SZ)
    trap 'rm -f "$name.part"' EXIT
    pg_dump --format custom --file "$name.part"
    sync "$name.part"
    mv "$name.part" "$name.dump"
    # Only after a success, so that failures never use up the old dumps.
    find . -type f -mtime "+$((KEEP_DAYS - 1))" -exec rm {} +
    ;;
loop)
    trap exit TERM
    while :; do
        has_dump_within "$INTERVAL_MINUTES" || "$0" now || echo "the dump has failed" >&2
        sleep 60 &
        wait $!
    done
    ;;
check)
    has_dump_within $((INTERVAL_MINUTES + 60)) || { echo "no recent dump"; exit 1; }
    ;;
restore)
    dump=${2:?name a dump}
    # Into a new database: objects newer than the dump would be in the way, and a bad dump must change nothing.
    admin "drop database if exists restoring"
    admin "create database restoring"
    pg_restore --single-transaction --dbname restoring "$dump"
    admin "drop database if exists $PGDATABASE with (force)"
    admin "alter database restoring rename to $PGDATABASE"
    ;;
*)
    echo "usage: backup now | loop | check | restore DUMP" >&2
    exit 2
    ;;
esac
