//! An OCSP responder on loopback, with answers that the test chooses.

use crate::{Authority, Outcome};
use rcgen::{KeyPair, SigningKey as _};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::SystemTime;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;

const SEQUENCE: u8 = 0x30;
const OCTETS: u8 = 4;
const TIME: u8 = 0x18;
/// ECDSA with SHA-256, as an algorithm.
const ALGORITHM: &[u8] = &[0x30, 10, 6, 8, 0x2a, 0x86, 0x48, 0xce, 0x3d, 4, 3, 2];
/// The OCSP response type.
const BASIC: &[u8] = &[6, 9, 0x2b, 6, 1, 5, 5, 7, 0x30, 1, 1];
/// Bytes of a request that precede the certificate id.
const BEFORE_NAME: usize = 8;
/// Length of the serial number that ends the certificate id, including its tag.
const NUMBER: usize = 10;

/// The status of a certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Certified {
    /// It is valid.
    Good,
    /// It was revoked.
    Revoked,
    /// The responder does not know it.
    Unknown,
}

#[derive(Debug)]
struct State {
    key: KeyPair,
    /// Certificates that are not good, by serial number.
    known: BTreeMap<Vec<u8>, Certified>,
    questions: usize,
    /// How long responses are valid, in seconds.
    lasts_s: u64,
}

/// A responder that ends when it is dropped.
#[derive(Debug)]
pub struct Responder {
    url: String,
    state: Arc<Mutex<State>>,
    task: JoinHandle<()>,
}

/// Encodes `parts` as one DER value.
fn der(tag: u8, parts: &[&[u8]]) -> Vec<u8> {
    let content = parts.concat();
    let length = u16::try_from(content.len()).unwrap_or(u16::MAX).to_be_bytes();
    // Strict parsers reject a length that is not minimal, so use the short form where it fits.
    let mut all = match length {
        [0, short @ 0..0x80] => vec![tag, short],
        [0, short] => vec![tag, 0x81, short],
        [high, low] => vec![tag, 0x82, high, low],
    };
    all.extend(content);
    all
}

/// A time of ASN.1, `later_s` seconds from now.
fn time(later_s: u64) -> Vec<u8> {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    let seconds = now.map_or(0, |now| now.as_secs()) + later_s;
    let second = jiff::Timestamp::from_second(i64::try_from(seconds).unwrap_or(0)).unwrap_or_default();
    der(TIME, &[second.strftime("%Y%m%d%H%M%SZ").to_string().as_bytes()])
}

impl State {
    /// The signed response to a request for one certificate.
    fn answer(&mut self, question: &[u8]) -> Outcome<Vec<u8>> {
        self.questions += 1;
        let name = question.get(BEFORE_NAME..).ok_or("no question")?;
        let number = name.get(name.len().saturating_sub(NUMBER)..).ok_or("no number")?;
        let status: &[u8] = match self.known.get(&number[2..]) {
            None | Some(Certified::Good) => &[0x80, 0],
            Some(Certified::Revoked) => &der(0xa1, &[&time(0)]),
            Some(Certified::Unknown) => &[0x82, 0],
        };
        let end = der(0xa0, &[&time(self.lasts_s)]);
        let single = der(SEQUENCE, &[name, status, &time(0), &end]);
        let responder = der(0xa2, &[&der(OCTETS, &[&[0; 20]])]);
        let data = der(SEQUENCE, &[&responder, &time(0), &der(SEQUENCE, &[&single])]);
        let signature = der(3, &[&[0], &self.key.sign(&data)?]);
        let basic = der(OCTETS, &[&der(SEQUENCE, &[&data, ALGORITHM, &signature])]);
        let bytes = der(0xa0, &[&der(SEQUENCE, &[BASIC, &basic])]);
        Ok(der(SEQUENCE, &[&[10, 1, 0], &bytes]))
    }
}

/// Answers a GET request, also as a proxy. A path below `/moved` is redirected.
async fn serve(mut stream: TcpStream, state: Arc<Mutex<State>>) -> Outcome {
    let mut request = Vec::new();
    while !request.ends_with(b"\r\n\r\n") {
        if stream.read_buf(&mut request).await? == 0 {
            return Ok(());
        }
    }
    let request = String::from_utf8(request)?;
    let target = request
        .strip_prefix("GET ")
        .and_then(|rest| rest.split(' ').next());
    let (folder, question) = target
        .and_then(|target| target.rsplit_once('/'))
        .ok_or("no GET")?;
    if folder.ends_with("/moved") {
        let head = format!("HTTP/1.1 302 Found\r\nLocation: /{question}\r\nConnection: close\r\n\r\n");
        return Ok(stream.write_all(head.as_bytes()).await?);
    }
    let question = question
        .replace("%2B", "+")
        .replace("%2F", "/")
        .replace("%3D", "=");
    let body = data_encoding::BASE64.decode(question.as_bytes())?;
    let answer = state
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
        .answer(&body)?;
    let head = format!(
        "HTTP/1.1 200 OK\r\nContent-Type: application/ocsp-response\r\nContent-Length: {}\r\n\r\n",
        answer.len()
    );
    stream.write_all(&[head.as_bytes(), &answer].concat()).await?;
    Ok(())
}

impl Responder {
    /// Starts a responder for `authority`. Certificates are good by default, and responses are valid for `lasts_s` seconds.
    ///
    /// # Errors
    /// No free port.
    pub async fn start(authority: &Authority, lasts_s: u64) -> Outcome<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let url = format!("http://{}", listener.local_addr()?);
        let state = Arc::new(Mutex::new(State {
            key: authority.key()?,
            known: BTreeMap::new(),
            questions: 0,
            lasts_s,
        }));
        let shared = Arc::clone(&state);
        let task = tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(serve(stream, Arc::clone(&shared)));
            }
        });
        Ok(Self { url, state, task })
    }

    /// Where it listens.
    #[must_use]
    pub fn url(&self) -> &str {
        &self.url
    }

    /// Sets the status of the certificate `name`.
    pub fn set(&self, name: &str, status: Certified) {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        state.known.insert(Authority::number(name), status);
    }

    /// The number of requests so far.
    #[must_use]
    pub fn questions(&self) -> usize {
        self.state
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .questions
    }
}

impl Drop for Responder {
    fn drop(&mut self) {
        self.task.abort();
    }
}
