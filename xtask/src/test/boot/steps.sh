#!/bin/bash
# What an administrator does with the package, one start of the machine after another. The host (mod.rs) reads what is printed
# and acts on lines with a control character.
set -eEuo pipefail
exec 2>&1

# It prints to stderr, because a command substitution that fails would keep the word.
tell() {
    printf '\4%s\n' "$1" >&2
    sleep infinity
}
why() {
    echo "line $1: $2"
    journalctl --no-pager --unit meshd --lines 60 || true
    timeout 20 meshctl service ps --no-trunc web || true
    tell failed
}
trap 'why "$LINENO" "$BASH_COMMAND"' ERR

# The page of the service, by the node's own address, whoever of its tasks answers.
answered() {
    local address
    address=$(ip -4 -oneline address show scope global up | awk '/ en/ { sub("/.*", "", $4); print $4; exit }')
    timeout 2 busybox wget -q -O - "http://$address:8080/" | grep -q 'served here'
}
within() {
    local end=$((SECONDS + $1))
    shift
    until "$@"; do
        ((SECONDS < end)) || return 1
        sleep 1
    done
}
containers() { pgrep --full 'httpd -f -h /srv' | sort || true; }
# An image as docker save writes it: busybox and a page.
image() {
    cd "$(mktemp --directory)"
    mkdir --parents layer/bin layer/srv
    cp /bin/busybox layer/bin
    echo 'served here' >layer/srv/index.html
    tar --create --file layer.tar --directory layer .
    printf '{"architecture":"%s","os":"linux","config":{"Cmd":["/bin/busybox","httpd","-f","-h","/srv"]},' \
        "$(dpkg --print-architecture)" >config.json
    printf '"rootfs":{"type":"layers","diff_ids":["sha256:%s"]}}' "$(sha256sum layer.tar | cut -d ' ' -f 1)" >>config.json
    echo '[{"Config":"config.json","RepoTags":["page:latest"],"Layers":["layer.tar"]}]' >manifest.json
    tar --create config.json manifest.json layer.tar
}
daemon() { systemctl show --property MainPID --value meshd; }

next=$(cat /package/next 2>/dev/null || echo install)
echo "== $next"
case $next in
install)
    dpkg --install /package/mesh.deb
    systemctl is-active meshd meshd-drain
    [ "$(stat --format %G /run/mesh/docker.sock)" = mesh ]
    meshctl swarm init
    image | meshctl image load
    timeout 300 meshctl service create --quiet --name web --replicas 2 --publish 8080:80 page:latest
    within 120 answered
    echo power-cut >/package/next
    sync
    tell power-cut
    ;;
power-cut)
    within 300 answered
    [ "$(containers | wc --lines)" = 2 ]

    echo '-- a typing error in the configuration leaves the daemon alone'
    cp /etc/mesh/meshd.toml /package/kept
    echo 'image-limt = 5' >>/etc/mesh/meshd.toml
    before=$(daemon)
    dpkg --install /package/mesh.deb 2>&1 | tee /package/said
    grep -q 'image-limt' /package/said
    [ "$(daemon)" = "$before" ]
    cp /package/kept /etc/mesh/meshd.toml

    echo '-- an upgrade stops no task and refuses nobody'
    tasks=$(containers)
    (while [ ! -e /package/enough ]; do answered || echo refused; sleep 0.2; done >/package/requests) &
    dpkg --install /package/mesh.deb
    [ "$(daemon)" != "$before" ]
    within 300 meshctl service ps web
    # Its first looks and probes.
    sleep 20
    touch /package/enough
    wait $!
    cat /package/requests
    [ ! -s /package/requests ]
    [ "$(containers)" = "$tasks" ]
    echo reboot >/package/next
    printf '\4reboot\n'
    systemctl reboot
    sleep infinity
    ;;
reboot)
    within 300 answered

    echo '-- what is removed comes back with all that it had'
    dpkg --remove mesh
    [ -z "$(containers)" ]
    [ ! -e /sys/fs/bpf/mesh ]
    [ -d /var/lib/mesh/swarm ]
    dpkg --install /package/mesh.deb
    within 300 answered

    echo '-- what is purged leaves only volumes and backups'
    volume=/var/lib/mesh/containers/volumes/kept/_data
    mkdir --parents "$volume" /var/lib/mesh/backups/kept
    echo row >"$volume/table"
    # The daemon's own clean-up would unmount it in one of its directories.
    bound=/var/lib/mesh/containers/left/kept
    mkdir --parents "$bound"
    mount --bind "$volume" "$bound"
    dpkg --purge mesh | tee /package/said
    umount "$bound"
    rmdir "$bound" "${bound%/*}"
    grep -q /var/lib/mesh/containers/volumes /package/said
    grep -q /var/lib/mesh/backups /package/said
    [ "$(cat "$volume/table")" = row ]
    [ -d /var/lib/mesh/backups/kept ]
    [ "$(cd /var/lib/mesh && echo * containers/*)" = 'backups containers containers/volumes' ]
    for path in /run/mesh /etc/mesh /sys/fs/bpf/mesh /sys/fs/cgroup/mesh; do
        [ ! -e "$path" ]
    done
    if getent group mesh; then false; fi
    [ "$(ip -oneline link | wc --lines)" = 2 ]
    tell passed
    ;;
esac
