//! The server processes of one round, and the faults that show in their exit status, memory and log.

use std::io::{self, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use natterjack_launcher::{Launcher, Server, Signal, free_ports};
use serde_json::Value;
use tempfile::TempDir;

use crate::finding::{Checked, Finding};

/// Time allowed for anything that must happen, on a busy machine.
pub(crate) const DEADLINE: Duration = Duration::from_secs(40);
/// The tenant's limit for files, and that for memory, bytes.
pub(crate) const TENANT_BYTES: u64 = 16 << 20;
/// The server shortens a text to an eighth of this, before it escapes control characters.
const LOG_LINE_BYTES_MAX: usize = 64 << 10;
/// Resident memory that no server may exceed, bytes.
const MEMORY_CAP: u64 = 512 << 20;
const POLL_INTERVAL: Duration = Duration::from_millis(25);
/// Routes to each other server: the default pool, and one for the system account.
const ROUTES_EACH: usize = 4;

/// Polls `condition` until it holds, and returns its last failure at the deadline.
pub(crate) fn eventually<T>(mut condition: impl FnMut() -> Checked<Checked<T>>) -> Checked<T> {
    let deadline = Instant::now() + DEADLINE;
    loop {
        let result = condition()?;
        if result.is_ok() || Instant::now() > deadline {
            return result;
        }
        // Poll: the conditions are states of other processes.
        std::thread::sleep(POLL_INTERVAL);
    }
}

#[derive(Debug)]
pub(crate) struct Servers {
    servers: Vec<Server>,
    /// Bytes of each log that precede a complete cluster, when routes may still close.
    start_up_bytes: Vec<usize>,
    tiers: TempDir,
    /// Whether the round has damaged a store, which `/healthz` then reports.
    pub(crate) is_damaged: bool,
}

/// The block of three tiers below `root`. `drill` reads the folder of `cold`.
fn tiers_block(root: &Path) -> String {
    let tier = |name: &str, folder: &str, more: &str| {
        format!(
            "{name} {{ url: \"file://{}/{folder}\", upload_interval: \"100ms\", delete_delay: \"500ms\", \
             cache_size: 4MB, max_account_bytes: {TENANT_BYTES}, {more} }}\n",
            root.display()
        )
    };
    let tiers = [
        tier("cold", "cold", ""),
        tier("encrypted", "encrypted", "key: secret"),
        tier("drill", "cold", "read_only: true"),
    ];
    format!("tiers {{ {} }}", tiers.concat())
}

/// Additions to the configuration of each server.
#[derive(Debug, Default)]
pub(crate) struct Extras<'a> {
    /// Further users of the tenant.
    pub(crate) users: &'a str,
    /// Further settings of the tenant's account.
    pub(crate) account: &'a str,
    /// The JetStream domain, instead of `hub`.
    pub(crate) domain: Option<&'a str>,
    pub(crate) blocks: &'a str,
}

impl Servers {
    /// Starts `count` servers with the tenant `A`, the bystander `B` and a system account.
    pub(crate) fn start(program: &Path, count: usize, has_tiers: bool) -> Checked<Self> {
        Self::start_with(program, count, has_tiers, &Extras::default())
    }

    pub(crate) fn start_with(
        program: &Path,
        count: usize,
        has_tiers: bool,
        extras: &Extras<'_>,
    ) -> Checked<Self> {
        let (users, domain, blocks) = (extras.users, extras.domain.unwrap_or("hub"), extras.blocks);
        let account = extras.account;
        let tiers = TempDir::with_prefix("natterjack-tiers-")?;
        let block = if has_tiers {
            tiers_block(tiers.path())
        } else {
            String::new()
        };
        let ports = free_ports(if count > 1 { count } else { 0 })?;
        let routes: Vec<_> = ports
            .iter()
            .map(|port| format!("nats://127.0.0.1:{port}"))
            .collect();
        let mut servers = Vec::new();
        for index in 0..count {
            let mut config = format!(
                "server_name: n{}, server_tags: [any], http: \"127.0.0.1:-1\", system_account: SYS\n\
                 jetstream {{ domain: {domain}, max_file_store: 256MB, max_memory_store: 256MB, {block} }}\n\
                 accounts {{\n\
                   A {{ users: [{{user: a, password: a}}\n{users}], jetstream {{ max_file: {TENANT_BYTES}, max_mem: {TENANT_BYTES} }}\n{account} }}\n\
                   B {{ users: [{{user: b, password: b}}], jetstream: enabled }}\n\
                   SYS {{ users: [{{user: sys, password: sys}}] }}\n\
                 }}\n{blocks}\n",
                index + 1
            );
            if let Some(port) = ports.get(index) {
                let routes = routes.join(", ");
                config +=
                    &format!("cluster {{ name: C1, listen: \"127.0.0.1:{port}\", routes: [{routes}] }}");
            }
            let launcher = Launcher {
                config: Some(config),
                env: vec![("RUST_BACKTRACE".to_owned(), "1".to_owned())],
                // A runaway allocation must end the server, not the machine.
                prelude: cfg!(target_os = "linux").then(|| "ulimit -c 0 && ulimit -d 4000000".to_owned()),
                ..Launcher::new(program)
            };
            servers.push(launcher.spawn()?);
        }
        let mut servers = Self {
            servers,
            start_up_bytes: Vec::new(),
            tiers,
            is_damaged: false,
        };
        servers.wait_until_healthy()?;
        Ok(servers)
    }

    pub(crate) fn count(&self) -> usize {
        self.servers.len()
    }

    /// The folder that has a folder for each tier.
    pub(crate) fn tiers(&self) -> &Path {
        self.tiers.path()
    }

    pub(crate) fn store(&self, index: usize) -> PathBuf {
        self.servers[index].dir().join("store")
    }

    pub(crate) fn address(&self, index: usize) -> io::Result<SocketAddr> {
        self.servers[index].address()
    }

    /// A monitoring page of one server.
    pub(crate) fn page(&self, index: usize, path: &str) -> Checked<Value> {
        let fetch = || -> io::Result<Value> {
            let url = self.servers[index].url_of("monitoring").unwrap_or_default();
            let mut socket = TcpStream::connect(url.trim_start_matches("http://"))?;
            socket.set_read_timeout(Some(DEADLINE))?;
            socket.write_all(format!("GET {path} HTTP/1.0\r\nHost: localhost\r\n\r\n").as_bytes())?;
            let mut page = Vec::new();
            socket.read_to_end(&mut page)?;
            let page = String::from_utf8_lossy(&page);
            Ok(serde_json::from_str(
                page.split_once("\r\n\r\n").unwrap_or_default().1,
            )?)
        };
        fetch().map_err(|error| Finding::new(format!("no page {path}"), error))
    }

    fn wait_until_healthy(&mut self) -> Checked {
        self.start_up_bytes.clear();
        let count = self.count();
        for index in 0..count {
            eventually(|| {
                self.check_processes()?;
                if !self.servers[index].poll_ready()? {
                    return Ok(Err(Finding::new(
                        "a server does not start",
                        self.servers[index].log_tail(),
                    )));
                }
                let health = self.page(index, "/healthz")?;
                let is_expected = self.is_damaged && health["error"].to_string().contains("found damage");
                if health["status"] != "ok" && !is_expected {
                    return Ok(Err(Finding::about(
                        "unhealthy after a start",
                        &health["error"].to_string(),
                    )));
                }
                let is_joined = count == 1
                    || self.page(index, "/routez")?["num_routes"] == ROUTES_EACH * (count - 1)
                        && self.page(index, "/jsz")?["meta_cluster"]["cluster_size"] == count;
                Ok(is_joined
                    .then_some(())
                    .ok_or_else(|| Finding::new("a server does not join", index + 1)))
            })?;
        }
        for server in &self.servers {
            self.start_up_bytes.push(server.log()?.len());
        }
        Ok(())
    }

    /// Replaces `old` with `new` in each server's configuration, and waits until it has reloaded.
    pub(crate) fn reload(&mut self, old: &str, new: &str) -> Checked {
        (0..self.count()).try_for_each(|index| self.reload_one(index, old, new))
    }

    pub(crate) fn reload_one(&mut self, index: usize, old: &str, new: &str) -> Checked {
        let server = &mut self.servers[index];
        let (config, start) = (
            server.launcher.config.clone().unwrap_or_default(),
            server.log()?.len(),
        );
        server.reload(&config.replace(old, new))?;
        eventually(|| {
            let log = server.log()?;
            let has_reloaded = log
                .get(start..)
                .is_some_and(|new| new.contains("Reloaded server"));
            let finding = || Finding::new("a server does not reload", server.log_tail());
            Ok(has_reloaded.then_some(()).ok_or_else(finding))
        })
    }

    /// Ends all servers, and starts them again on their stores.
    pub(crate) fn restart(&mut self, kill: bool) -> Checked {
        self.restart_after(kill, |_| Ok(()))
    }

    /// Like [`Self::restart`], with a `change` to the stores in between.
    pub(crate) fn restart_after(
        &mut self,
        kill: bool,
        change: impl FnOnce(&[PathBuf]) -> io::Result<()>,
    ) -> Checked {
        for server in &self.servers {
            server
                .process()
                .signal(if kill { Signal::KILL } else { Signal::INT })?;
        }
        for server in &self.servers {
            let running = || Finding::new("a server does not stop", server.log_tail());
            let status = eventually(|| Ok(server.try_wait()?.ok_or_else(running)))?;
            check_panic(server, &server.log()?)?;
            if !kill && !status.success() {
                return Err(Finding::new(
                    format!("a stopped server ends with {status}"),
                    server.log_tail(),
                ));
            }
        }
        change(&Vec::from_iter((0..self.count()).map(|index| self.store(index))))?;
        for server in &mut self.servers {
            *server = server.respawn()?;
        }
        self.wait_until_healthy()
    }

    pub(crate) fn check_for_panics(&self) -> Checked {
        let mut servers = self.servers.iter();
        servers.try_for_each(|server| check_panic(server, &server.log()?))
    }

    /// Checks that no server has copied a long text or a control character from a request into its log.
    pub(crate) fn check_log_lines(&self) -> Checked {
        for server in &self.servers {
            for line in server.log()?.split_terminator('\n') {
                let title = match line {
                    _ if line.len() > LOG_LINE_BYTES_MAX => "a long log line",
                    _ if line.contains(char::is_control) => "a control character in the log",
                    _ => continue,
                };
                return Err(Finding::new(
                    title,
                    line[..line.floor_char_boundary(200)].escape_debug(),
                ));
            }
        }
        Ok(())
    }

    /// Checks that other users of the machine have no access to anything that a server has stored.
    pub(crate) fn check_stores_are_private(&self) -> Checked {
        let mut paths = Vec::from_iter((0..self.count()).map(|index| self.store(index).join("jetstream")));
        while let Some(path) = paths.pop() {
            // The server deletes files meanwhile.
            if path.metadata().is_ok_and(|metadata| metadata.mode() & 0o077 != 0) {
                return Err(Finding::new("a stored file is open to others", path.display()));
            }
            paths.extend(
                path.read_dir()
                    .into_iter()
                    .flatten()
                    .flatten()
                    .map(|entry| entry.path()),
            );
        }
        Ok(())
    }

    /// Checks that no server has panicked, ended, exceeded the memory cap, closed a route or diverged.
    pub(crate) fn check_processes(&self) -> Checked {
        let mut logs = Vec::new();
        for server in &self.servers {
            let (status, log) = (server.try_wait()?, server.log()?);
            check_panic(server, &log)?;
            if let Some(status) = status {
                return Err(Finding::new(
                    format!("a server ends with {status}"),
                    server.log_tail(),
                ));
            }
            logs.push(log);
        }
        for index in 0..self.start_up_bytes.len() {
            let memory = self.memory(index)?;
            if memory > MEMORY_CAP {
                return Err(Finding::new(
                    "memory exceeds the cap",
                    format!("{} MiB", memory >> 20),
                ));
            }
        }
        for (index, start) in self.start_up_bytes.iter().enumerate() {
            let lines = || logs[index].get(*start..).unwrap_or_default().lines();
            if let Some(line) =
                lines().find(|line| line.contains("Router connection closed") && !line.contains("Duplicate"))
            {
                return Err(Finding::new("a route is closed", line));
            }
            if let Some(line) =
                lines().find(|line| line.contains("has diverged") || line.contains("please report"))
            {
                return Err(Finding::about(
                    "logged",
                    line.split_once("] ").unwrap_or_default().1,
                ));
            }
        }
        Ok(())
    }

    /// Processor time of the busiest server so far; zero where the system does not report it.
    pub(crate) fn processor_time(&self) -> Duration {
        let ticks = self.servers.iter().map(|server| {
            let stat =
                std::fs::read_to_string(format!("/proc/{}/stat", server.process().id())).unwrap_or_default();
            let fields = stat.rsplit(')').next().unwrap_or_default().split_whitespace();
            // `utime` and `stime`, in hundredths of a second.
            fields
                .skip(11)
                .take(2)
                .filter_map(|field| field.parse::<u64>().ok())
                .sum::<u64>()
        });
        Duration::from_millis(10 * ticks.max().unwrap_or(0))
    }

    /// Peak resident memory where the system reports it, and otherwise the current one, bytes.
    fn memory(&self, index: usize) -> Checked<u64> {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.servers[index].process().id()));
        let Ok(status) = status else {
            return Ok(self.page(index, "/varz")?["mem"].as_u64().unwrap_or_default());
        };
        let peak = status
            .lines()
            .find_map(|line| line.strip_prefix("VmHWM:")?.strip_suffix("kB"));
        Ok(peak.and_then(|kib| kib.trim().parse().ok()).unwrap_or(0) << 10)
    }
}

/// Finds a panic, also one that the server survives. Its place and its first callers tell it from others.
fn check_panic(server: &Server, log: &str) -> Checked {
    if !log.contains("panicked") {
        return Ok(());
    }
    let log = eventually(|| {
        let (has_ended, log) = (server.try_wait()?.is_some(), server.log()?);
        let is_complete =
            has_ended || log.contains("details are omitted") || !log.contains("stack backtrace");
        Ok(is_complete
            .then_some(log)
            .ok_or_else(|| Finding::new("panic", server.log_tail())))
    })?;
    let text = log.split_once("panicked").unwrap_or_default().1;
    let mut lines = text.lines();
    let (place, message) = (lines.next().unwrap_or_default(), lines.next().unwrap_or_default());
    let frames = lines
        .filter_map(|line| line.split_once(": "))
        .map(|(_, frame)| frame);
    let frames: Vec<&str> = frames
        .filter(|frame| frame.contains("natterjack_"))
        .take(6)
        .collect();
    let caller = frames.get(1).unwrap_or(&"");
    Err(Finding::new(
        format!("panic{place} via {caller}"),
        format!("{message}\n{}", frames.join("\n")),
    ))
}
