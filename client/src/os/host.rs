//! The label that names this process.

use tenure_core::names::shorten_label;

/// Returns `host:pid`, shortened to the maximum length of a label.
pub(crate) fn host_label() -> String {
    let host = host_name();
    let mut host = shorten_label(if host.is_empty() { "unknown" } else { &host });
    loop {
        let label = format!("{host}:{}", crate::os::process::process_id());
        // If the label is too long, shorten the host name. The process ID must stay complete.
        if shorten_label(&label) == label || host.pop().is_none() {
            return label;
        }
    }
}

#[cfg(all(unix, feature = "system"))]
fn host_name() -> String {
    let system = rustix::system::uname();
    system.nodename().to_string_lossy().into_owned()
}

#[cfg(not(all(unix, feature = "system")))]
fn host_name() -> String {
    std::fs::read_to_string("/proc/sys/kernel/hostname")
        .map(|host| host.trim().to_owned())
        .or_else(|_| std::env::var("HOSTNAME"))
        .or_else(|_| std::env::var("COMPUTERNAME"))
        .unwrap_or_default()
}
