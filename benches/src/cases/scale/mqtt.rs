//! MQTT at scale, with the default configuration: a fleet, many subscriptions, many retained messages, and a shared
//! group that loses a server. On one server, mosquitto runs the same load.

use std::collections::HashSet;
use std::io::{BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use natterjack_launcher::free_ports;
use prost::encoding::encode_varint;
use rustix::process::{Resource, Rlimit, Signal, getrlimit, setrlimit};

use super::{POLL_INTERVAL, Run, float};
use crate::server::{Server, cpu_us_of, proc_field_of};

pub(super) const CONFIG: &str = "mqtt { listen: \"127.0.0.1:-1\" }\n";
const TIMEOUT: Duration = Duration::from_secs(90);
/// Descriptors that a process needs besides those of the devices.
const SPARE_DESCRIPTORS: u64 = 1_000;
/// Publishes that are sent before their acks are read.
const WINDOW: usize = 500;

/// The servers of a broker.
struct Broker {
    addresses: Vec<SocketAddr>,
    pids: Vec<u32>,
    /// Begins the names of its figures.
    label: &'static str,
}

impl Broker {
    fn of(server: &Server) -> Result<Self> {
        let addresses = server
            .members()
            .map(|member| member.listening("MQTT clients on mqtt://"));
        let broker = Self {
            addresses: addresses.collect::<Result<_>>()?,
            pids: server.members().map(Server::pid).collect(),
            label: "",
        };
        // The first client has the streams created.
        super::when_ready(server, || broker.connect(0, "first").map(drop))?;
        Ok(broker)
    }

    fn open(&self, n: usize, id: &str) -> Result<Device> {
        let stream = TcpStream::connect(self.addresses[n % self.addresses.len()])?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        let mut device = Device(BufReader::with_capacity(512, stream));
        device.send(&packet(0x10, &[b"\0\x04MQTT\x04\0\0\0", &text(id)]))?;
        Ok(device)
    }

    /// Connects a persistent session to server number `n`.
    fn connect(&self, n: usize, id: &str) -> Result<Device> {
        let mut device = self.open(n, id)?;
        ensure!(device.is_accepted(), "{id} is refused");
        Ok(device)
    }

    fn cpu_s(&self) -> f64 {
        self.pids.iter().map(|pid| cpu_us_of(*pid)).sum::<f64>() / 1e6
    }

    fn peak_mb(&self) -> f64 {
        let peaks = self
            .pids
            .iter()
            .map(|pid| proc_field_of(*pid, "status", "VmHWM:"));
        peaks.fold(0.0, f64::max) * 1024.0 / 1e6
    }

    fn record(&self, run: &mut Run, name: &str, value: f64) {
        run.record(format!("{}{name}", self.label), value);
    }
}

struct Mosquitto(Child);

impl Drop for Mosquitto {
    fn drop(&mut self) {
        let _already_gone = self.0.kill().and_then(|()| self.0.wait());
    }
}

impl Mosquitto {
    fn start(program: &Path, folder: &Path) -> Result<(Self, Broker)> {
        let (port, config) = (free_ports(1)?[0], folder.join("mosquitto.conf"));
        // By default it drops what exceeds 1,000 messages a client.
        std::fs::write(
            &config,
            format!("listener {port} 127.0.0.1\nallow_anonymous true\nmax_queued_messages 0\n"),
        )?;
        let process = Self(
            Command::new(program)
                .arg("-c")
                .arg(config)
                .stderr(Stdio::null())
                .spawn()
                .context("mosquitto")?,
        );
        let broker = Broker {
            addresses: vec![([127, 0, 0, 1], port).into()],
            pids: vec![process.0.id()],
            label: "mosquitto: ",
        };
        let since = Instant::now();
        while broker.connect(0, "first").is_err() {
            ensure!(since.elapsed() < TIMEOUT, "mosquitto does not listen");
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok((process, broker))
    }
}

/// Runs `load` on the servers, and then on mosquitto if that is given and there is only one.
fn compare(server: Server, run: &mut Run, load: fn(&Broker, &mut Run) -> Result<()>) -> Result<()> {
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(
        Resource::Nofile,
        Rlimit {
            current: maximum,
            maximum,
        },
    )?;
    load(&Broker::of(&server)?, run)?;
    let Some(program) = run.mosquitto.clone().filter(|_| !server.is_clustered()) else {
        return Ok(());
    };
    drop(server);
    let folder = tempfile::tempdir()?;
    let (_process, broker) = Mosquitto::start(&program, folder.path())?;
    load(&broker, run)
}

fn text(text: &str) -> Vec<u8> {
    [
        &u16::try_from(text.len()).unwrap_or(0).to_be_bytes(),
        text.as_bytes(),
    ]
    .concat()
}

fn packet(first: u8, parts: &[&[u8]]) -> Vec<u8> {
    let (body, mut out) = (parts.concat(), vec![first]);
    encode_varint(body.len() as u64, &mut out);
    [out, body].concat()
}

fn subscribe(filters: &[String], qos: u8) -> Vec<u8> {
    let filters: Vec<u8> = filters
        .iter()
        .flat_map(|filter| [text(filter), vec![qos]].concat())
        .collect();
    packet(0x82, &[&[0, 1], &filters])
}

struct Device(BufReader<TcpStream>);

impl Device {
    fn send(&mut self, bytes: &[u8]) -> Result<()> {
        Ok(self.0.get_mut().write_all(bytes)?)
    }

    fn packet(&mut self) -> Result<(u8, Vec<u8>)> {
        let mut byte = || {
            let mut byte = [0];
            self.0.read_exact(&mut byte).map(|()| byte[0])
        };
        let (first, mut len) = (byte()?, 0);
        for shift in [0, 7, 14, 21] {
            let next = byte()?;
            len |= usize::from(next & 0x7f) << shift;
            if next < 0x80 {
                break;
            }
        }
        let mut body = vec![0; len];
        self.0.read_exact(&mut body)?;
        Ok((first, body))
    }

    fn is_accepted(&mut self) -> bool {
        self.packet()
            .is_ok_and(|(first, body)| first == 0x20 && body.ends_with(&[0]))
    }

    /// The number of filters that the next SUBACK grants.
    fn granted(&mut self) -> usize {
        self.packet().map_or(0, |(_, body)| {
            body.iter().skip(2).filter(|code| **code < 0x80).count()
        })
    }

    /// Publishes a message with QoS 1 on each of `topics`, and waits for the acks.
    fn publish(&mut self, topics: &[String], retain: bool) -> Result<()> {
        for topics in topics.chunks(WINDOW) {
            let publish = |(id, topic): (u16, &String)| {
                packet(
                    0x32 | u8::from(retain),
                    &[&text(topic), &id.to_be_bytes(), &[b'x'; 64]],
                )
            };
            self.send(&(1..).zip(topics).flat_map(publish).collect::<Vec<u8>>())?;
            for _ in topics {
                ensure!(self.packet()?.0 == 0x40, "no PUBACK");
            }
        }
        Ok(())
    }

    /// Receives and acknowledges a message, and returns its topic. `None` is a PINGRESP.
    fn receive(&mut self) -> Result<Option<String>> {
        let (first, body) = self.packet()?;
        let [high, low, rest @ ..] = &body[..] else {
            return Ok(None);
        };
        let (topic, rest) = rest
            .split_at_checked(u16::from_be_bytes([*high, *low]).into())
            .context("no PUBLISH")?;
        if let Some(id) = rest.get(..2).filter(|_| first & 6 != 0) {
            self.send(&packet(0x40, &[id]))?;
        }
        Ok(Some(String::from_utf8_lossy(topic).into_owned()))
    }
}

fn topics(prefix: &str, count: usize) -> Vec<String> {
    (0..count).map(|n| format!("{prefix}/{n}")).collect()
}

/// Connects the devices with these `numbers` at once. Returns those whose subscription is granted, with their topics.
fn connect_all(broker: &Broker, numbers: std::ops::Range<usize>) -> Result<Vec<(String, Device)>> {
    let open = |n| Ok((format!("fleet/{n}"), broker.open(n, &format!("device{n}"))?));
    let mut devices: Vec<(String, Device)> = numbers.map(open).collect::<Result<_>>()?;
    devices.retain_mut(|(topic, device)| {
        device.is_accepted() && device.send(&subscribe(std::slice::from_ref(topic), 1)).is_ok()
    });
    devices.retain_mut(|(_, device)| device.granted() == 1);
    Ok(devices)
}

pub(super) fn fleet(server: Server, run: &mut Run) -> Result<()> {
    compare(server, run, |broker, run| {
        let count = run.scaled(5_000);
        // Where the process may not have a socket for each, they come in waves, and all but the last leave again.
        let limit = getrlimit(Resource::Nofile)
            .current
            .unwrap_or(u64::MAX)
            .saturating_sub(SPARE_DESCRIPTORS);
        let wave = count.div_ceil(count.div_ceil(usize::try_from(limit)?.max(1)));
        let (since, cpu_s, mut ready, mut devices) = (Instant::now(), broker.cpu_s(), 0, Vec::new());
        for first in (0..count).step_by(wave) {
            devices.clear();
            devices = connect_all(broker, first..count.min(first + wave))?;
            ready += devices.len();
        }
        broker.record(run, "devices refused", float(count - ready));
        broker.record(run, "devices connected at the end", float(devices.len()));
        broker.record(run, "seconds to connect", since.elapsed().as_secs_f64());
        broker.record(run, "CPU seconds to connect", broker.cpu_s() - cpu_s);
        let (topics, cpu_s): (Vec<String>, _) = (
            devices.iter().map(|(topic, _)| topic.clone()).collect(),
            broker.cpu_s(),
        );
        broker.connect(0, "backend")?.publish(&topics, false)?;
        for (topic, device) in &mut devices {
            ensure!(device.receive()?.as_ref() == Some(topic), "{topic} is missing");
        }
        broker.record(run, "CPU seconds for a message to each", broker.cpu_s() - cpu_s);
        broker.record(run, "peak MB of a server", broker.peak_mb());
        Ok(())
    })
}

pub(super) fn subscriptions(server: Server, run: &mut Run) -> Result<()> {
    compare(server, run, |broker, run| {
        let (topics, since) = (topics("home/sensor", run.scaled(5_000)), Instant::now());
        let (mut hub, mut granted) = (broker.connect(0, "hub")?, 0);
        for filters in topics.chunks(500) {
            hub.send(&subscribe(filters, 1))?;
            granted += hub.granted();
        }
        broker.record(run, "subscriptions granted", float(granted));
        broker.record(run, "seconds to subscribe", since.elapsed().as_secs_f64());
        ensure!(granted == topics.len(), "subscriptions are refused");
        drop(hub);
        broker.connect(0, "sensors")?.publish(&topics, false)?;
        let since = Instant::now();
        let mut hub = broker.connect(0, "hub")?;
        for topic in &topics {
            ensure!(hub.receive()?.as_ref() == Some(topic), "{topic} is out of order");
        }
        broker.record(
            run,
            "seconds to resume, and get a message of each",
            since.elapsed().as_secs_f64(),
        );
        Ok(())
    })
}

/// Receives `count` messages and a PINGRESP. Returns the seconds from `since` to the latter.
fn receive_with_ping(device: &mut Device, count: usize, since: Instant) -> Result<f64> {
    let mut ping_s = 0.0;
    for _ in 0..=count {
        if device.receive()?.is_none() {
            ping_s = since.elapsed().as_secs_f64();
        }
    }
    Ok(ping_s)
}

pub(super) fn retained(server: Server, run: &mut Run) -> Result<()> {
    compare(server, run, |broker, run| {
        let topics = topics("state", run.scaled(100_000));
        broker.connect(0, "sensors")?.publish(&topics, true)?;
        for qos in [0, 1] {
            // The slowest of the servers, since one of them leads the stream.
            let (mut seconds, mut ping_s) = (0.0_f64, 0.0_f64);
            for n in 0..broker.addresses.len() {
                let mut panel = broker.connect(n, &format!("panel{qos}-{n}"))?;
                let since = Instant::now();
                panel.send(&subscribe(&["state/#".into()], qos))?;
                ensure!(panel.granted() == 1, "the subscription is refused");
                panel.send(&[0xc0, 0])?;
                ping_s = ping_s.max(receive_with_ping(&mut panel, topics.len(), since)?);
                seconds = seconds.max(since.elapsed().as_secs_f64());
            }
            broker.record(run, &format!("seconds for all, QoS {qos}"), seconds);
            broker.record(run, &format!("seconds until PINGRESP, QoS {qos}"), ping_s);
        }
        Ok(())
    })
}

/// A member on each of three servers. The third server is killed while its member holds messages.
pub(super) fn group(server: Server, run: &mut Run) -> Result<()> {
    let (broker, topics) = (Broker::of(&server)?, topics("jobs", run.scaled(10_000)));
    let mut members = Vec::new();
    for n in 0..3 {
        let mut member = broker.connect(n, &format!("worker{n}"))?;
        member.send(&subscribe(&["$share/workers/jobs/#".into()], 1))?;
        ensure!(member.granted() == 1, "the subscription is refused");
        members.push(member);
    }
    broker.connect(0, "backend")?.publish(&topics, false)?;
    server.signal_member(2, Signal::KILL)?;
    members.truncate(2);
    let (since, mut received, mut count) = (Instant::now(), HashSet::new(), 0);
    while received.len() < topics.len() && since.elapsed() < TIMEOUT {
        for member in &mut members {
            member
                .0
                .get_ref()
                .set_read_timeout(Some(Duration::from_millis(20)))?;
            while let Ok(topic) = member.receive() {
                received.extend(topic);
                count += 1;
            }
        }
    }
    run.record("messages lost", float(topics.len() - received.len()));
    run.record("messages received twice", float(count - received.len()));
    run.record("seconds until the last", since.elapsed().as_secs_f64());
    Ok(())
}
