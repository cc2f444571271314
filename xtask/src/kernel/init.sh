#!/busybox sh
# The first process under another kernel. Makes this machine's files its own, with all that is written kept in
# memory, and runs /command there.
/busybox mkdir /proc
/busybox mount -t proc proc /proc
for module in /module-*; do insmod "$module"; done

mkdir /machine /layer
mount -t virtiofs -o ro machine /machine
mount -t tmpfs layer /layer
mkdir /layer/upper /layer/work
mount -t overlay -o lowerdir=/machine,upperdir=/layer/upper,workdir=/layer/work root /root

cd /root
mount -t proc proc proc
mount -t sysfs sysfs sys
mount -t securityfs securityfs sys/kernel/security
mount -t devtmpfs devtmpfs dev
mkdir -p dev/pts dev/shm
mount -t devpts devpts dev/pts
mount -t tmpfs shm dev/shm
mount -t tmpfs run run
# For files of containers: one overlay does not bear another.
mount -t tmpfs tmp var/tmp
mount -t bpf bpf sys/fs/bpf
mount -t cgroup2 cgroup sys/fs/cgroup
ip link set lo up

# The kernel asks /sbin/modprobe for what it lacks.
rm -rf lib/modules
ln -s "$MODULES" lib/modules
ln -sf /bin/busybox sbin/modprobe

cp /command run/command
# Who reads the exit status ends the machine; if the first process ended, the kernel would not write out what is left.
exec switch_root /root /bin/sh -c '
    stty -onlcr
    # Two tests that ask for a bridge at once: the second modprobe would end before the first has loaded it.
    modprobe bridge
    # Its device is there when it is.
    modprobe tun
    grep -h bc02sc00 /sys/bus/pci/devices/*/modalias | xargs -r modprobe -qa virtio_net
    sh /run/command
    printf "\004$?\n"
    sleep 60
' < /dev/console > /dev/console 2>&1
