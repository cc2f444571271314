# Writes what a task sees to /out, one fact per line: a key, a tab and a value. $1 says how the task ends.
fact() { while IFS= read -r line; do printf '%s\t%s\n' "$1" "$line"; done; }

process() {
    grep -E '^(Uid|Gid|Groups|Cap...|NoNewPrivs|Seccomp|Umask|SigBlk):' /proc/$$/status | sed "s/:\t/\t/; s/^/$1/"
    env | sed "s/=/\t/; s/^/${1}env /"
    pwd | fact "${1}directory"
    sed -n "s/^Max \(.\{22\}\)/${1}limit \1\t/p" /proc/$$/limits
}

if [ "$1" = exec ]; then
    process 'exec ' >/out/exec
    shift
    for name; do
        # A task enters the DNS a moment after it runs.
        for _ in 1 2 3 4 5 6 7 8 9 10; do nslookup -type=a "$name." >/dev/null && break; sleep 0.5; done
        nslookup -type=a "$name." | grep -c '^Address: 10' | fact "name ${name%%-*}"
    done >>/out/exec
    exit 4
fi

# When SIGKILL ends an init with a terminal, the kernel's SIGHUP races with the end of the namespace.
for signal in TERM INT QUIT USR1 USR2 HUP; do
    trap "printf 'signal\t$signal\n' >>/out/signals; trap '' HUP; [ $1 = deaf ] || exit 7" $signal
done
terminal=$([ -t 0 ] && echo yes || echo no)
{
    process
    echo "$terminal" | fact terminal
    readlink /proc/$$/fd/0 | sed 's/[0-9]//g' | fact stdin
    echo "$$" | sed 's/^1$/first/; s/^[0-9].*/later/' | fact pid
    cat /proc/$$/oom_score_adj | fact oom
    hostname | fact hostname
    fact hosts </etc/hosts
    grep -v '^#\|^$' /etc/resolv.conf | sed 's/ /\t/; s/^/resolv.conf /'
    fact /etc/hostname </etc/hostname
    cd /proc/sys
    grep '' net/core/somaxconn kernel/shmmax kernel/domainname fs/mqueue/msg_max net/ipv4/ip_unprivileged_port_start \
        net/ipv4/ping_group_range net/ipv4/tcp_keepalive_time | sed 's/:/\t/'
    cd /sys/fs/cgroup
    grep -s '' memory/memory.limit_in_bytes memory/memory.memsw.limit_in_bytes memory/memory.soft_limit_in_bytes memory.max \
        memory.swap.max memory.low cpu/cpu.cfs_quota_us cpu/cpu.shares cpu.max cpu.weight pids/pids.max pids.max | sed 's/:/\t/'
    # Where an engine keeps its own files is its business: of those, only whether they can be written and executed.
    awk '{ tags = ""; for (i = 7; $i != "-"; i++) { sub(/:.*/, "", $i); tags = tags " " $i }
           if ($4 ~ /tree/) seen = $6 tags
           else if ($4 == "/" && $5 != "/") seen = $6 " " $(i + 1) ($(i + 1) == "tmpfs" ? " " $NF : "")
           else seen = substr($6, 1, 2) ($6 ~ /noexec/ ? ",noexec" : "")
           print "mount " $5 "\t" seen }' /proc/self/mountinfo
    ls /dev | xargs | fact devices
    files=$(find /data /filled /new /run /tmp /app /etc /dev/shm /*.conf 2>/dev/null | sort)
    stat -c 'file %n	%F %u:%g %a' / $files
    for file in $files; do
        case $file in /etc/host* | /etc/resolv.conf | /etc/mtab | /etc/passwd | /etc/group) continue ;; esac
        [ -f "$file" ] && [ -r "$file" ] && grep '' "$file" | fact "content $file"
    done
} >/out/seen 2>&1
echo out
echo error >&2
touch /out/done
case $1 in
stay | deaf) while :; do sleep 999 & wait; done ;;
# Swarm gives a task that ends at once no time to be seen running.
*) until [ -e /out/end ]; do sleep 0.1; done; exit "$1" ;;
esac
