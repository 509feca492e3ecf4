//! Hosts in network namespaces, and a router between them that has no route out.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::net::Ipv4Addr;
use std::os::fd::AsFd as _;
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{LazyLock, Mutex, PoisonError};
use std::thread;

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use tenure_support::Folder;
use tenure_support::process::{Launch, Process};

/// The router drops the packets for this address.
pub(crate) const SILENT: Ipv4Addr = Ipv4Addr::new(10, 78, 0, 1);
/// The router reports that it cannot reach this address.
pub(crate) const UNREACHABLE: Ipv4Addr = Ipv4Addr::new(10, 79, 0, 1);
pub(crate) const NAME_SERVERS: [Ipv4Addr; 2] = [address_of(1), address_of(2)];

static ROUTER: LazyLock<Namespace> = LazyLock::new(|| {
    let router = Namespace::new();
    router.sh(&format!(
        "echo 1 > /proc/sys/net/ipv4/ip_forward; ip link set lo up; ip route add blackhole {SILENT}"
    ));
    router
});

const fn address_of(number: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 77, number, 2)
}

/// A process that keeps a network and a set of mounts alive.
struct Namespace(Process);

impl Namespace {
    fn new() -> Namespace {
        let mut launch = Launch::new("unshare", &Folder::new().unwrap());
        let script = "echo entered; exec sleep infinity";
        launch
            .command
            .args(["--net", "--mount", "sh", "-c", script]);
        let process = launch.start(|it| it.log().contains("entered"));
        Namespace(process.expect("these tests need root"))
    }

    /// Returns the arguments with which `nsenter` runs a program here.
    fn enter(&self, program: impl AsRef<OsStr>) -> Vec<String> {
        let program = program.as_ref().to_str().unwrap();
        let target = format!("--target={}", self.0.pid());
        [&target, "--net", "--mount", program]
            .map(String::from)
            .into()
    }

    fn sh(&self, script: &str) -> String {
        let mut command = Command::new("nsenter");
        command.args(self.enter("sh")).args(["-ec", script]);
        let output = command.output().unwrap();
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{script}: {errors}");
        String::from_utf8(output.stdout).unwrap()
    }
}

/// A machine with one address. It knows only the name servers of the test.
pub(crate) struct Host {
    pub(crate) address: Ipv4Addr,
    namespace: Namespace,
}

impl Host {
    pub(crate) fn new() -> Host {
        static NUMBER: AtomicU32 = AtomicU32::new(NAME_SERVERS.len() as u32 + 1);
        let number = NUMBER.fetch_add(1, Ordering::Relaxed);
        Host::at(address_of(number.try_into().unwrap()))
    }

    pub(crate) fn at(address: Ipv4Addr) -> Host {
        let namespace = Namespace::new();
        let (pid, folder) = (namespace.0.pid(), namespace.0.folder().display());
        let number = address.octets()[2];
        ROUTER.sh(&format!(
            "ip link add host{number} type veth peer name eth0 netns {pid}
            ip address add 10.77.{number}.1/24 dev host{number}; ip link set host{number} up"
        ));
        let [first, second] = NAME_SERVERS;
        namespace.sh(&format!(
            "ip link set lo up; ip address add {address}/24 dev eth0; ip link set eth0 up
            ip route add default via 10.77.{number}.1
            cd {folder}
            printf 'nameserver {first}\nnameserver {second}\n' > resolv.conf
            printf 'passwd: files\nhosts: dns\n' > nsswitch.conf
            for file in resolv.conf nsswitch.conf; do mount --bind $file /etc/$file; done"
        ));
        Host { address, namespace }
    }

    /// Returns the arguments with which `nsenter` runs a program on this host.
    pub(crate) fn enter(&self, program: impl AsRef<OsStr>) -> Vec<String> {
        self.namespace.enter(program)
    }

    /// Runs `work` in the network of this host. The sockets and processes that it creates stay
    /// there.
    pub(crate) fn run<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        let network = File::open(format!("/proc/{}/ns/net", self.namespace.0.pid())).unwrap();
        let work = || {
            move_into_link_name_space(network.as_fd(), Some(LinkNameSpaceType::Network)).unwrap();
            work()
        };
        thread::scope(|scope| scope.spawn(work).join().unwrap())
    }

    /// Returns the local ports of the open TCP connections.
    pub(crate) fn ports(&self) -> Vec<u16> {
        const ESTABLISHED: &str = "01";
        let table = fs::read_to_string(format!("/proc/{}/net/tcp", self.namespace.0.pid()));
        let port = |line: &str| match Vec::from_iter(line.split_whitespace())[..] {
            [_, local, _, ESTABLISHED, ..] => {
                u16::from_str_radix(local.split_once(':')?.1, 16).ok()
            }
            _ => None,
        };
        table.unwrap().lines().filter_map(port).collect()
    }

    /// Returns whether this host has acknowledged all that `sender` has sent to it.
    pub(crate) fn has_acknowledged(&self, sender: &Host) -> bool {
        let list = format!("ss -tni state established dst {}", self.address);
        !sender.namespace.sh(&list).contains("unacked:")
    }

    /// Drops all packets between this host and these addresses.
    pub(crate) fn cut_from(&self, others: &[Ipv4Addr]) -> Fault {
        Fault::partition(&[self.address], others)
    }

    /// Drops the packets of the connections that are open now.
    pub(crate) fn silence_connections(&self) -> Fault {
        let (host, ports) = (self.address, set(&self.ports()));
        Fault::new(&format!(
            "ip saddr {host} tcp sport {ports} drop; ip daddr {host} tcp dport {ports} drop"
        ))
    }

    /// Resets each of the connections that are open now, when it next sends something.
    pub(crate) fn reset_connections(&self) -> Fault {
        let (host, ports) = (self.address, set(&self.ports()));
        Fault::new(&format!(
            "ip saddr {host} tcp sport {ports} reject with tcp reset"
        ))
    }

    /// Drops the first two packets that open a connection.
    pub(crate) fn lose_two_syns(&self, server: Ipv4Addr) -> Fault {
        let host = self.address;
        Fault::new(&format!(
            "ip saddr {host} ip daddr {server} tcp flags == syn numgen inc mod 1000 < 2 drop"
        ))
    }

    /// Puts this host behind a firewall that forgets a connection after so many quiet seconds.
    pub(crate) fn behind_firewall(&self, seconds: u32) -> Fault {
        let host = self.address;
        let known = format!("known{}", host.octets()[2]);
        let sets =
            format!("set {known} {{ type inet_service; flags dynamic; timeout {seconds}s; }}");
        let rules = format!(
            "ip saddr {host} tcp flags == syn update @{known} {{ tcp sport }}
            ip saddr {host} tcp sport != @{known} drop; ip saddr {host} update @{known} {{ tcp sport }}
            ip daddr {host} tcp dport != @{known} drop; ip daddr {host} update @{known} {{ tcp dport }}"
        );
        Fault::with_sets(&sets, &rules)
    }
}

/// Rules on the router. They end when this is dropped.
#[must_use]
pub(crate) struct Fault(u32);

impl Fault {
    pub(crate) fn partition(one_side: &[Ipv4Addr], other_side: &[Ipv4Addr]) -> Fault {
        let (one, other) = (set(one_side), set(other_side));
        Fault::new(&format!(
            "ip saddr {one} ip daddr {other} drop; ip saddr {other} ip daddr {one} drop"
        ))
    }

    fn new(rules: &str) -> Fault {
        Fault::with_sets("", rules)
    }

    fn with_sets(sets: &str, rules: &str) -> Fault {
        static NUMBER: AtomicU32 = AtomicU32::new(0);
        let number = NUMBER.fetch_add(1, Ordering::Relaxed);
        let chain =
            format!("chain fault{number} {{ type filter hook forward priority 0; {rules}; }}");
        // All faults share a table, because each further table slows every run of `nft`.
        change_rules(&format!("table ip faults {{\n{sets}\n{chain}\n}}"));
        Fault(number)
    }
}

impl Drop for Fault {
    fn drop(&mut self) {
        change_rules(&format!("delete chain ip faults fault{}", self.0));
    }
}

/// Runs one `nft` at a time. It reads all tables again if another one changes them meanwhile, so
/// dozens at once starve the servers, and make an outage last seconds longer than planned.
fn change_rules(change: &str) {
    static TURN: Mutex<()> = Mutex::new(());
    let _turn = TURN.lock().unwrap_or_else(PoisonError::into_inner);
    ROUTER.sh(&format!("echo '{change}' | nft -f -"));
}

fn set(items: &[impl ToString]) -> String {
    let items = Vec::from_iter(items.iter().map(ToString::to_string));
    format!("{{ {} }}", items.join(", "))
}
