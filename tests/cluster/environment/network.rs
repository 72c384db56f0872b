//! A network namespace for each server, so that links can be cut. A veth pair connects each to this process's namespace, which
//! forwards packets. Needs root; otherwise all servers share loopback and no link can be cut.

use std::net::Ipv4Addr;
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, ExitCode, Stdio};

use natterjack_tests::Outcome;

/// Set once the process runs in its own namespaces.
const INSIDE: &str = "NATTERJACK_CLUSTER_TEST_INSIDE";

/// Re-executes this program in new network and mount namespaces. Returns a status only if that fails.
pub(crate) fn enter() -> Option<ExitCode> {
    if std::env::var_os(INSIDE).is_some() || !may_create_namespaces() {
        return None;
    }
    let program = std::env::current_exe().ok()?;
    let error = Command::new("unshare")
        .args(["-mn", "--"])
        .arg(program)
        .args(std::env::args_os().skip(1))
        .env(INSIDE, "1")
        .exec();
    crate::say(&format!("unshare: {error}"));
    Some(ExitCode::FAILURE)
}

/// Whether this process may create namespaces and veth pairs.
fn may_create_namespaces() -> bool {
    let script = "ip link set lo up && ip link add v0 type veth peer name v1";
    let tried = Command::new("unshare")
        .args(["-mn", "sh", "-c", script])
        .stderr(Stdio::null())
        .status();
    tried.is_ok_and(|status| status.success())
}

/// Whether links can be cut.
pub(crate) fn can_cut() -> bool {
    std::env::var_os(INSIDE).is_some()
}

/// The direction in which packets between a server and its peers are dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Direction {
    /// Packets that it sends.
    Out,
    /// Packets that are sent to it.
    In,
    /// Both directions.
    Both,
}

/// The routing table for packets between servers. It is empty unless links are delayed.
pub(crate) const DELAY_TABLE: u8 = 77;

/// A slow link: packets beyond its rate are queued for up to a second, then dropped.
const SLOW: &str = "tbf rate 400kbit burst 4kb latency 1s";

/// The network namespace and address of one server.
#[derive(Debug)]
pub(crate) struct Namespace {
    /// Where it listens.
    pub(crate) ip: Ipv4Addr,
    /// An idle process that keeps the namespace alive.
    holder: Option<Child>,
}

/// Waits until `child` has printed its line `ready`.
pub(crate) fn await_ready(child: &mut Child) -> Outcome {
    let output = child.stdout.as_mut().ok_or("no output")?;
    Ok(std::io::Read::read_exact(output, &mut [0; 6])?)
}

/// Runs a shell script, which stops at its first error.
pub(crate) fn sh(script: &str) -> Outcome {
    let done = Command::new("sh").args(["-ec", script]).output()?;
    if done.status.success() {
        return Ok(());
    }
    Err(format!("{script}: {}", String::from_utf8_lossy(&done.stderr).trim()).into())
}

impl Namespace {
    /// The driver's own namespace.
    pub(crate) const LOOPBACK: Self = Self {
        ip: Ipv4Addr::LOCALHOST,
        holder: None,
    };

    pub(crate) fn new(n: usize) -> Outcome<Self> {
        if !can_cut() {
            return Ok(Self::LOOPBACK);
        }
        let mut holder = Command::new("unshare")
            .args(["-n", "sh", "-c", "echo ready; exec cat"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        await_ready(&mut holder)?;
        let pid = holder.id();
        // Our end of a stopped server's veth pair remains for a moment.
        sh(&format!(
            "ip link set lo up; echo 1 > /proc/sys/net/ipv4/ip_forward
             ip link del v{n} 2>/dev/null || true
             ip link add v{n} type veth peer name eth0 netns {pid}
             ip addr add 10.77.{n}.1/24 dev v{n}; ip link set v{n} up
             ip rule del pref {n} 2>/dev/null || true; ip rule add pref {n} iif v{n} lookup {DELAY_TABLE}
             nsenter -t {pid} -n sh -ec 'ip link set lo up; ip addr add 10.77.{n}.2/24 dev eth0; ip link set eth0 up
                                         ip route add default via 10.77.{n}.1'"
        ))?;
        let third = u8::try_from(n)?;
        Ok(Self {
            ip: Ipv4Addr::new(10, 77, third, 2),
            holder: Some(holder),
        })
    }

    /// A command that runs `program` in the namespace.
    pub(crate) fn command(&self, program: &std::path::Path) -> Command {
        let Some(holder) = &self.holder else {
            return Command::new(program);
        };
        let mut command = Command::new("nsenter");
        command
            .args(["-t", &holder.id().to_string(), "-n", "--"])
            .arg(program);
        command
    }

    /// Whether there is a route from this server to `other`.
    pub(crate) fn reaches(&self, other: &Self) -> bool {
        let Some(holder) = &self.holder else { return true };
        let (pid, to) = (holder.id(), other.ip);
        sh(&format!("nsenter -t {pid} -n ip route get {to}")).is_ok()
    }

    /// Drops, or passes again, what this server sends to `other`. Clients still reach both.
    pub(crate) fn cut(&self, other: &Self, is_cut: bool) -> Outcome {
        let holder = self.holder.as_ref().ok_or("links cannot be cut without root")?;
        let verb = if is_cut { "add" } else { "del" };
        let (pid, to) = (holder.id(), other.ip);
        sh(&format!("nsenter -t {pid} -n ip route {verb} blackhole {to}/32"))
    }
}

impl Namespace {
    /// Slows this server's link in both directions, or restores it.
    pub(crate) fn slow(&self, is_slow: bool) -> Outcome {
        let holder = self.holder.as_ref().ok_or("links are slow only for root")?;
        let (pid, n) = (holder.id(), self.ip.octets()[2]);
        let verb = if is_slow { "add" } else { "del" };
        let kind = if is_slow { SLOW } else { "" };
        sh(&format!(
            "tc qdisc {verb} dev v{n} root {kind}; nsenter -t {pid} -n tc qdisc {verb} dev eth0 root {kind}"
        ))
    }

    /// Whether the slow link queued any packet, in either direction: a follower without clients sends little.
    pub(crate) fn has_waited(&self) -> Outcome<bool> {
        let holder = self.holder.as_ref().ok_or("links are slow only for root")?;
        let (pid, n) = (holder.id(), self.ip.octets()[2]);
        let show = format!("tc -s qdisc show dev v{n}; nsenter -t {pid} -n tc -s qdisc show dev eth0");
        let shown = Command::new("sh").args(["-c", &show]).output()?;
        let text = String::from_utf8_lossy(&shown.stdout);
        let has_waited = |queue: &str| queue.starts_with("tbf") && !queue.contains("overlimits 0");
        Ok(text.split("qdisc ").any(has_waited))
    }
}

impl Drop for Namespace {
    fn drop(&mut self) {
        if let Some(holder) = &mut self.holder {
            drop(holder.stdin.take());
            let _ended = holder.wait();
        }
    }
}
