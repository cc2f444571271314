//! The system calls of the default profile: the same set as Docker allows. The OCI runtime skips a name that its libseccomp
//! or the architecture does not have.

/// Allowed for every container, separated by spaces.
pub(super) const ALWAYS: &[&str] = &[
    // Opening, reading and writing files.
    "open openat openat2 creat close close_range dup dup2 dup3 fcntl fcntl64 flock ioctl read readv pread64 preadv \
     preadv2 write writev pwrite64 pwritev pwritev2 lseek _llseek readahead fadvise64 fadvise64_64 fallocate \
     truncate truncate64 ftruncate ftruncate64 sync syncfs fsync fdatasync sync_file_range copy_file_range sendfile \
     sendfile64 splice tee vmsplice pipe pipe2 cachestat",
    // Names and directories.
    "chdir fchdir getcwd getdents getdents64 mkdir mkdirat rmdir mknod mknodat link linkat symlink symlinkat \
     readlink readlinkat unlink unlinkat rename renameat renameat2 name_to_handle_at listmount statmount",
    // File attributes.
    "access faccessat faccessat2 stat stat64 lstat lstat64 fstat fstat64 fstatat64 newfstatat statx statfs statfs64 \
     fstatfs fstatfs64 chmod fchmod fchmodat fchmodat2 chown chown32 fchown fchown32 fchownat lchown lchown32 umask \
     utime utimes futimesat utimensat utimensat_time64 getxattr getxattrat fgetxattr lgetxattr setxattr setxattrat \
     fsetxattr lsetxattr listxattr listxattrat flistxattr llistxattr removexattr removexattrat fremovexattr \
     lremovexattr",
    // Events and asynchronous I/O, but not io_uring.
    "poll ppoll ppoll_time64 select _newselect pselect6 pselect6_time64 epoll_create epoll_create1 epoll_ctl \
     epoll_ctl_old epoll_wait epoll_wait_old epoll_pwait epoll_pwait2 eventfd eventfd2 inotify_init inotify_init1 \
     inotify_add_watch inotify_rm_watch fanotify_mark io_setup io_destroy io_submit io_cancel io_getevents \
     io_pgetevents io_pgetevents_time64",
    // Memory.
    "brk mmap mmap2 munmap mremap mprotect mseal msync madvise mincore mlock mlock2 mlockall munlock munlockall \
     membarrier memfd_create memfd_secret remap_file_pages map_shadow_stack pkey_alloc pkey_free pkey_mprotect \
     process_mrelease",
    // Processes and threads.
    "fork vfork execve execveat exit exit_group wait4 waitid waitpid getpid getppid gettid getpgid getpgrp setpgid \
     getsid setsid pidfd_open prctl rseq restart_syscall set_tid_address get_thread_area set_thread_area \
     get_robust_list set_robust_list futex futex_time64 futex_requeue futex_wait futex_waitv futex_wake",
    // Debugging. Since Linux 4.8 a tracer cannot bypass the filter.
    "ptrace process_vm_readv process_vm_writev uretprobe",
    // Scheduling and limits.
    "sched_yield sched_getaffinity sched_setaffinity sched_getattr sched_setattr sched_getparam sched_setparam \
     sched_getscheduler sched_setscheduler sched_get_priority_max sched_get_priority_min sched_rr_get_interval \
     sched_rr_get_interval_time64 getpriority setpriority ioprio_get ioprio_set getrlimit ugetrlimit setrlimit \
     prlimit64 getrusage getcpu",
    // Credentials and self-confinement.
    "getuid getuid32 geteuid geteuid32 getresuid getresuid32 getgid getgid32 getegid getegid32 getresgid \
     getresgid32 getgroups getgroups32 setuid setuid32 setreuid setreuid32 setresuid setresuid32 setfsuid \
     setfsuid32 setgid setgid32 setregid setregid32 setresgid setresgid32 setfsgid setfsgid32 setgroups setgroups32 \
     capget capset seccomp landlock_create_ruleset landlock_add_rule landlock_restrict_self",
    // Signals.
    "kill tkill tgkill pidfd_send_signal pause sigaltstack signalfd signalfd4 sigprocmask sigreturn rt_sigaction \
     rt_sigpending rt_sigprocmask rt_sigqueueinfo rt_tgsigqueueinfo rt_sigreturn rt_sigsuspend rt_sigtimedwait \
     rt_sigtimedwait_time64",
    // Clocks and timers. The kernel demands CAP_SYS_TIME for an adjustment.
    "time times gettimeofday adjtimex clock_adjtime clock_adjtime64 clock_getres clock_getres_time64 clock_gettime \
     clock_gettime64 nanosleep clock_nanosleep clock_nanosleep_time64 alarm getitimer setitimer timer_create \
     timer_delete timer_getoverrun timer_gettime timer_gettime64 timer_settime timer_settime64 timerfd_create \
     timerfd_gettime timerfd_gettime64 timerfd_settime timerfd_settime64",
    // Sockets.
    "socketcall socketpair bind listen accept accept4 connect shutdown getsockname getpeername getsockopt \
     setsockopt send sendto sendmsg sendmmsg recv recvfrom recvmsg recvmmsg recvmmsg_time64",
    // System V and POSIX IPC.
    "ipc msgget msgctl msgsnd msgrcv semget semctl semop semtimedop semtimedop_time64 shmget shmctl shmat shmdt \
     mq_open mq_unlink mq_notify mq_getsetattr mq_timedsend mq_timedsend_time64 mq_timedreceive \
     mq_timedreceive_time64",
    // The machine.
    "uname sysinfo getrandom",
];

/// Allowed on one architecture, as Rust names it.
pub(super) const BY_ARCHITECTURE: &[(&str, &str)] = &[
    ("x86_64", "arch_prctl modify_ldt"),
    ("aarch64", "arm_fadvise64_64 arm_sync_file_range sync_file_range2 breakpoint cacheflush set_tls"),
    ("riscv64", "riscv_flush_icache riscv_hwprobe"),
    ("powerpc64", "sync_file_range2 swapcontext"),
];

/// Allowed with a capability.
pub(super) const BY_CAPABILITY: &[(&str, &str)] = &[
    ("CAP_BPF", "bpf"),
    ("CAP_DAC_READ_SEARCH", "open_by_handle_at"),
    ("CAP_PERFMON", "perf_event_open"),
    ("CAP_SYSLOG", "syslog"),
    ("CAP_SYS_ADMIN", "clone clone3 setns unshare sethostname setdomainname"),
    ("CAP_SYS_ADMIN", "mount mount_setattr move_mount open_tree umount umount2 fsopen fsconfig fsmount fspick"),
    ("CAP_SYS_ADMIN", "bpf perf_event_open syslog fanotify_init lookup_dcookie quotactl quotactl_fd"),
    ("CAP_SYS_ADMIN", "lsm_get_self_attr lsm_set_self_attr lsm_list_modules"),
    ("CAP_SYS_BOOT", "reboot"),
    ("CAP_SYS_CHROOT", "chroot"),
    ("CAP_SYS_MODULE", "init_module finit_module delete_module"),
    ("CAP_SYS_NICE", "mbind get_mempolicy set_mempolicy set_mempolicy_home_node"),
    ("CAP_SYS_PACCT", "acct"),
    ("CAP_SYS_PTRACE", "kcmp pidfd_getfd process_madvise"),
    ("CAP_SYS_RAWIO", "ioperm iopl"),
    ("CAP_SYS_TIME", "stime settimeofday clock_settime clock_settime64"),
    ("CAP_SYS_TTY_CONFIG", "vhangup"),
];

/// The arguments of personality(2): `PER_LINUX` and `PER_LINUX32`, each also with `UNAME26`, and the query.
pub(super) const PERSONALITIES: &[u64] = &[0, 0x8, 0x2_0000, 0x2_0008, 0xffff_ffff];

/// The highest address family of socket(2), `AF_MCTP`.
pub(super) const LAST_FAMILY: u64 = 45;
/// The denied families, ascending: the obsolete `AF_DECnet`, `AF_ECONET`, `AF_ATMSVC`, `AF_IRDA`, `AF_WANPIPE`, `AF_ISDN` and
/// `AF_CAIF`; `AF_ALG` (CVE-2026-31431); and `AF_VSOCK`, which reaches the hypervisor from any network namespace.
pub(super) const DENIED_FAMILIES: [u64; 9] = [12, 19, 20, 23, 25, 34, 37, 38, 40];

/// The flags of clone(2) that need `CAP_SYS_ADMIN`: `CLONE_NEWNS`, `NEWCGROUP`, `NEWUTS`, `NEWIPC`, `NEWUSER`, `NEWPID`, `NEWNET`.
pub(super) const NEW_NAMESPACES: u64 = 0x7e02_0000;
