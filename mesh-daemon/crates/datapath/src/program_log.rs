//! Passes the lines that the programs write with aya-log on to the daemon's log.

use aya::Ebpf;
use aya_log::EbpfLogger;
use tracing::warn;

/// The reader of the programs' ring buffer.
pub(super) type ProgramLog = EbpfLogger<ToTracing>;

/// Takes the ring buffer out of freshly loaded programs. It must be kept until they are verified.
pub(super) fn take(ebpf: &mut Ebpf) -> Result<ProgramLog, aya_log::Error> {
    EbpfLogger::init_with_logger(ebpf, ToTracing)
}

/// The programs only warn.
pub(super) struct ToTracing;

impl log::Log for ToTracing {
    fn enabled(&self, _: &log::Metadata<'_>) -> bool {
        true
    }

    fn log(&self, record: &log::Record<'_>) {
        warn!("eBPF: {}", record.args());
    }

    fn flush(&self) {}
}
