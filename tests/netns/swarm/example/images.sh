#!/bin/sh
# Makes stand-ins for the public images of docs/example from this machine's Debian packages. Each has the user, volume, command
# and stop signal of the public one. Run it in a copy of the example, after `settings.sh`: the names come from there.
set -eu
scripts=$(dirname "$0")
# buildah refuses to work if the configuration that this names is missing.
mkdir -p "$DOCKER_CONFIG"
echo {} >"$DOCKER_CONFIG/config.json"

begin() {
    container=$(buildah from scratch)
    root=$(buildah mount "$container")
    mkdir -p "$root/bin" "$root/etc" "$root/run" "$root/usr/local/bin"
    mkdir -m 1777 "$root/tmp"
    cp /bin/busybox "$root/bin"
    for applet in $(busybox --list | grep -vx busybox); do ln -s busybox "$root/bin/$applet"; done
    for user in root:0 postgres:999 nobody:65534; do
        echo "${user%:*}:x:${user#*:}:${user#*:}::/:/bin/sh" >>"$root/etc/passwd"
        echo "${user%:*}:x:${user#*:}:" >>"$root/etc/group"
    done
}

add() {
    cp --parents --recursive --dereference --preserve=timestamps "$@" "$root"
}

add_with_libraries() {
    add $({ printf '%s\n' "$@"; ldd "$@" | grep -o '/[^ ]* (' | cut -d ' ' -f 1; } | sort -u)
}

# commit NAME OPTION...
commit() {
    name=$1
    shift
    buildah config --env PATH=/usr/local/bin:/usr/lib/postgresql/15/bin:/usr/sbin:/usr/bin:/bin "$@" "$container"
    buildah commit --quiet --rm "$container" "$name"
}

# push REPOSITORY OPTION...: a pushed name hides that of the registry.
push() {
    repository=$1
    shift
    commit "$(grep -o -m 1 "image: $repository:.*" compose.yml | cut -d ' ' -f 2)" "$@"
    meshctl image push "$name"
}

begin
cd /usr/lib/postgresql/15
add_with_libraries /usr/bin/setpriv "$PWD/lib/plpgsql.so" "$PWD/lib/dict_snowball.so" \
    $(printf "$PWD/bin/%s " postgres initdb pg_isready psql)
cd "$OLDPWD"
add /usr/share/postgresql/15 /usr/share/zoneinfo/UTC
install "$scripts/postgres.sh" "$root/usr/local/bin"
mkdir -p "$root/var/lib/postgresql/data" "$root/run/postgresql"
ln -s /run "$root/var/run"
push postgres --entrypoint '["postgres.sh"]' --cmd postgres --stop-signal SIGINT \
    --env PGDATA=/var/lib/postgresql/data --volume /var/lib/postgresql/data

begin
add_with_libraries /usr/bin/prometheus
install -d -o 65534 -g 65534 "$root/prometheus"
push prom/prometheus --entrypoint '["prometheus"]' --user nobody --volume /prometheus \
    --cmd '--config.file=/etc/prometheus/prometheus.yml --storage.tsdb.path=/prometheus'

# The base of both Dockerfiles already has the packages that they install.
begin
modules=/usr/lib/python3/dist-packages
add /usr/bin/gunicorn $modules/gunicorn* $modules/psycopg2 $modules/pkg_resources
tar -C / -c --exclude 'config-3*' --exclude test --exclude sitecustomize.py usr/lib/python3.11 | tar -C "$root" -x
add_with_libraries /usr/bin/python3 /usr/bin/curl $modules/psycopg2/*.so /usr/lib/python3.11/lib-dynload/_ctypes.*.so
add_with_libraries /usr/bin/restic $(printf '/usr/lib/postgresql/15/bin/%s ' pg_dump pg_restore psql)
printf '#!/bin/sh\n' | install /dev/stdin "$root/usr/bin/apt-get"
commit "$(sed -n 's/^FROM //p' app/Dockerfile)"
