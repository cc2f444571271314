# Recovers the databases of an archive, lets each check itself, and prints the number of its transfers.
# Usage: check.sh ARCHIVE FOLDER
set -eu
rm -rf "$2"
mkdir -m 755 "$2"
cd "$2"
tar --no-same-owner -xf "$1"
ln -sfn ../wal pg/pg_wal
rm pg/postmaster.pid
chown -R postgres .

# No transfer is missing or half done.
count="select 'transfers=' || count(*) from transfers having count(*) = max(id) and (select sum(balance) from accounts) = 0"
setpriv --reuid postgres --regid postgres --clear-groups /usr/lib/postgresql/15/bin/postgres --single -D pg -F -c exit_on_error=on postgres >output <<END
create extension amcheck
select bt_index_parent_check(indexrelid, true) from pg_index where indrelid in ('accounts'::regclass, 'transfers'::regclass)
$count and not exists (select from verify_heapam('accounts') union all select from verify_heapam('transfers'))
END
setpriv --reuid postgres --regid postgres --clear-groups /usr/lib/postgresql/15/bin/pg_checksums --check pg >&2
grep -o 'transfers=[0-9]*' output
for file in lite/wal.db lite/journal.db; do
    test "$(sqlite3 $file 'pragma integrity_check')" = ok
    sqlite3 $file "$count"
done
