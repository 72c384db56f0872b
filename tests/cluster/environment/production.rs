//! The production set-up: DNS names, mutual TLS with a certificate per host, hashed passwords, and delayed syncs and links.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::OnceLock;
use std::time::Duration;

use natterjack_tests::{Authority, Outcome};

use crate::environment::network::{DELAY_TABLE, await_ready, can_cut, sh};
use crate::environment::preload;

/// The password of routes and of the system user.
pub(crate) const PASSWORD: &str = "right";
/// Its bcrypt hash, with the lowest cost.
pub(crate) const HASH: &str = "$2a$04$1wPbip5L/0xdFhlgQdBc8.JJJZxqhQiI9b5vcYFniRXWP9wE.qv/i";
/// Servers that have a name.
const HOSTS: usize = 16;

/// Delays of the production set-up.
#[derive(Debug, Clone, Copy, Default, clap::Args)]
pub(crate) struct Delays {
    /// Milliseconds added to each sync in the production set-up
    #[arg(long, default_value_t = 2)]
    sync_ms: u32,
    /// Milliseconds added to each round trip between servers in the production set-up
    #[arg(long, default_value_t = 4)]
    round_trip_ms: u32,
}

/// The delays of this run, which the driver's clients allow for.
pub(crate) static DELAYS: OnceLock<Delays> = OnceLock::new();

fn delays() -> Delays {
    DELAYS.get().copied().unwrap_or_default()
}

/// Factor for timeouts: 1, unless syncs and round trips take a large part of a second.
pub(crate) fn slowdown() -> u32 {
    1 + delays().sync_ms.saturating_add(delays().round_trip_ms) / 250
}

/// The parts of the set-up that all servers of a cluster share.
#[derive(Debug)]
pub(crate) struct Production {
    authority: Authority,
    sync_library: PathBuf,
    /// The process that delays packets.
    link: Option<Child>,
}

impl Production {
    pub(crate) fn new(folder: &Path) -> Outcome<Self> {
        let mut production = Self {
            authority: Authority::new("cluster")?,
            sync_library: preload::build(folder, "delay", include_str!("delay.c"))?,
            link: None,
        };
        production.authority.equip(folder)?;
        if !can_cut() {
            crate::say("left out without root: namespaces, a DNS name per server, delayed links");
            return Ok(production);
        }
        let hosts = (1..=HOSTS).map(|n| format!("10.77.{n}.2 {}\n", host(n)));
        let file = folder.join("hosts");
        std::fs::write(
            &file,
            "127.0.0.1 localhost\n".to_owned() + &hosts.collect::<String>(),
        )?;
        // Only this process and its children see the mount.
        sh(&format!("mount --bind '{}' /etc/hosts", file.display()))?;
        if !Path::new("/dev/net/tun").exists() {
            crate::say("left out without /dev/net/tun: delayed links");
        } else if delays().round_trip_ms > 0 {
            production.delay_links()?;
        }
        Ok(production)
    }

    fn delay_links(&mut self) -> Outcome {
        let one_way = f64::from(delays().round_trip_ms) / 2000.0;
        let link = Command::new("python3")
            .args(["-c", include_str!("delay.py"), &one_way.to_string()])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        await_ready(self.link.insert(link))?;
        sh(&format!(
            "for device in all delay; do echo 0 > /proc/sys/net/ipv4/conf/$device/rp_filter; done
             ip link set delay txqueuelen 10000 up; ip route add 10.77.0.0/16 dev delay table {DELAY_TABLE}"
        ))
    }

    /// Issues the certificate of server `number`, and returns the keys of its `cluster` block that secure routes.
    pub(crate) fn secure_routes(&self, folder: &Path, number: usize, port: u16) -> Outcome<String> {
        let (name, host) = (format!("n{number}"), host(number));
        let [ca, cert, key] =
            ["ca.pem", &format!("{name}.pem"), &format!("{name}.key")].map(|f| folder.join(f));
        if !cert.exists() {
            self.authority.issue(folder, &name, &[&host])?;
        }
        Ok(format!(
            "advertise: \"{host}:{port}\"\nauthorization {{ user: route, password: \"{HASH}\" }}\n\
             tls {{ cert_file: {cert:?}, key_file: {key:?}, ca_file: {ca:?}, verify: true }}\n"
        ))
    }

    /// Delays the syncs of a server. Go programs bypass the C library, and are not affected.
    pub(crate) fn delay_syncs(&self, command: &mut Command) {
        preload::add(command, &self.sync_library);
        command.env("NATTERJACK_SYNC_DELAY_MS", delays().sync_ms.to_string());
    }
}

impl Drop for Production {
    fn drop(&mut self) {
        if let Some(link) = &mut self.link {
            let _gone = link.kill();
            let _gone = link.wait();
        }
        if can_cut() {
            let _gone = sh("umount /etc/hosts");
        }
    }
}

/// The DNS name of server `number`.
pub(crate) fn host(number: usize) -> String {
    if can_cut() {
        format!("n{number}.cluster.test")
    } else {
        "localhost".into()
    }
}

/// How long the driver's clients wait for an answer before they ask again.
pub(crate) fn answer_timeout() -> Duration {
    Duration::from_secs(1) * slowdown()
}
