#!/bin/bash
# Two nodes with a task each, as network namespaces. Node b is a client of port 80 on node a, and both tasks log its address.
on() { nsenter --net=/run/netns/$1 "${@:2}"; }    # not `ip netns exec`: it hides /sys/fs/bpf
clean() {
  kill $(jobs -pr)
  wait
  for n in a b; do
    on node-$n meshd --pin-dir /sys/fs/bpf/lab-$n datapath --remove
    ip netns del node-$n
    ip netns del task-$n
  done
  rm -r "$folder"
}
folder=$(mktemp -d) && cd "$folder" || exit
for n in a b; do ip netns add node-$n && ip netns add task-$n || exit; done
trap clean EXIT
ip link add up0 netns node-a type veth peer name up0 netns node-b

lab() {    # this node, its number, the other node, its number
  ip -n node-$1 addr add 192.0.2.$2/24 dev up0
  ip -n node-$1 link set up0 up
  ip link add task0 netns node-$1 type veth peer name eth0 netns task-$1
  ip -n node-$1 link set task0 up
  ip -n task-$1 link set eth0 address 02:42:0a:00:00:0$2 mtu 1450 up
  ip -n task-$1 addr add 10.0.0.$2/24 dev eth0
  ip -n task-$1 route add default via 10.0.0.254
  on task-$1 ethtool -K eth0 gro on tx off    # see "Interfaces" in datapath-only.md
  on node-$1 ethtool -K up0 tx off
  cat > $1.toml <<END
node = { name = "$1", uplinks = ["up0"], vtep = "192.0.2.$2", ingress_vni = 4097 }
nodes = [{ name = "$3", vtep = "192.0.2.$4" }]
networks = [{ name = "net", vni = 4096, gateways = ["10.0.0.254"] }]
services = [{ name = "web", network = "net", vips = ["10.0.0.100"], ports = [{ published = 80, target = 8080 }] }]
endpoints = [
  { network = "net", node = "$1", link = "task0", mac = "02:42:0a:00:00:0$2", addresses = ["10.0.0.$2"], service = "web" },
  { network = "net", node = "$3", mac = "02:42:0a:00:00:0$4", addresses = ["10.0.0.$4"], service = "web" },
]
END
}
lab a 1 b 2
lab b 2 a 1

nsenter --net=/run/netns/node-a meshd --pin-dir /sys/fs/bpf/lab-a datapath --desired a.toml &
nsenter --net=/run/netns/node-b meshd --pin-dir /sys/fs/bpf/lab-b datapath --desired b.toml &
for n in a b; do nsenter --net=/run/netns/task-$n python3 -m http.server 8080 2> web-$n.log & done
for _ in $(seq 60); do on task-a ping -c 1 -W 1 10.0.0.2 >/dev/null && break; done
on task-a ping -c 3 10.0.0.2               # task to task
for i in 1 2 3 4 5 6; do on node-b curl -so index.html http://192.0.2.1/; done
cat web-a.log web-b.log                    # backends and client addresses
meshctl maps dump --pin-dir /sys/fs/bpf/lab-b FLOWS
kill %1 %2; wait %1 %2
on task-a ping -c 3 10.0.0.100             # the VIP, without the daemons
