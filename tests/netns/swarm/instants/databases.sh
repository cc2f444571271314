# PostgreSQL with its log in a volume of its own, and SQLite in both of its modes. Clients move money, and note each transfer.
set -e
if [ "$(id -u)" = 0 ]; then
    mkdir -p /var/run/postgresql
    chown postgres /pg /wal /lite /var/run/postgresql
    exec /bin/setpriv --reuid 999 --regid 999 --clear-groups sh "$0"
fi
initdb --no-sync --data-checksums --wal-segsize 1 --waldir /wal --username postgres /pg
postgres --single -D /pg postgres <<'END'
update pg_database set datistemplate = false
drop database template0
drop database template1
END
# Few buffers and frequent checkpoints keep it writing to all of its files.
postgres -D /pg -c max_wal_size=4MB -c min_wal_size=2MB -c shared_buffers=1MB -c log_checkpoints=off &
until pg_isready -q; do sleep 0.1; done

schema="create table accounts (id int primary key, balance int, filler text); create index by_balance on accounts (balance);
    create table transfers (id int primary key);
    with recursive all_ids (id) as (select 0 union all select id + 1 from all_ids where id < 4999)
    insert into accounts select id, 0, '$(printf %200s)' from all_ids;"
transfers() {
    echo "$schema"
    number=0
    while :; do
        number=$((number + 1))
        echo "begin; update accounts set balance = balance - $number where id = $((number * 7919 % 5000));
            insert into transfers values ($number); update accounts set balance = balance + $number where id = $((number * 104729 % 5000));
            commit; $1"
    done
}
# Their pauses leave the test some of the machine.
transfers "select pg_sleep(0.004);" | psql -XAq -v ON_ERROR_STOP=1 >/dev/null &
sqlite() {
    { echo ".timeout 60000"; echo "$2"; transfers; } | while read -r line; do echo "$line"; usleep 4000; done | /sqlite3 -bail "$1"
}
sqlite /lite/wal.db "pragma journal_mode = wal; pragma wal_autocheckpoint = 50;" &
sqlite /lite/journal.db "pragma journal_mode = delete;" &
wait
