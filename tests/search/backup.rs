//! Alters a backup. It is unpacked and packed again, so its checksums stay valid.

use std::io::{self, Read as _, Write as _};

use data_encoding::BASE64;
use serde_json::{Value, json};

use crate::generate::fields::merge;
use crate::generate::messages::block;
use crate::generate::values::Values;
use crate::step::{abridge, encode, to_bytes};

const MAGIC: &[u8] = b"NATSARC1";

#[derive(Debug, Clone, Default)]
struct Entry {
    name: Vec<u8>,
    /// In zigzag encoding.
    time: u64,
    /// 0 for the stream's state and for consumers.
    seq: u64,
    headers: Vec<u8>,
    payload: Vec<u8>,
}

#[derive(Debug)]
pub(crate) struct Backup {
    /// The body of the restore request: `config` and `state`.
    pub(crate) request: Value,
    /// The state, the consumers, then the messages.
    entries: Vec<Entry>,
}

fn take_number(bytes: &mut &[u8]) -> Option<u64> {
    let digits = bytes.split_off(..=bytes.iter().position(|byte| *byte < 0x80)?)?;
    Some(
        digits
            .iter()
            .rev()
            .fold(0, |number, byte| number << 7 | u64::from(byte & 0x7f)),
    )
}

fn put_number(out: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        out.push(number.to_le_bytes()[0] | 0x80);
        number >>= 7;
    }
    out.push(number.to_le_bytes()[0]);
}

impl Backup {
    /// `None` if the archive is incomplete.
    pub(crate) fn unpack(request: Value, archive: &[u8]) -> Option<Self> {
        let mut plain = Vec::new();
        minlz::Reader::new(archive).read_to_end(&mut plain).ok()?;
        let mut rest = plain.strip_prefix(MAGIC)?;
        let mut entries = Vec::new();
        loop {
            let [name, time, seq, headers, payload] = std::array::from_fn(|_| take_number(&mut rest));
            if name? == 0 {
                return (!entries.is_empty()).then_some(Self { request, entries });
            }
            let mut take = |len: Option<u64>| Some(rest.split_off(..usize::try_from(len?).ok()?)?.to_vec());
            entries.push(Entry {
                name: take(name)?,
                time: time?,
                seq: seq?,
                headers: take(headers)?,
                payload: take(payload)?,
            });
        }
    }

    pub(crate) fn pack(&self) -> io::Result<Vec<u8>> {
        let mut writer = minlz::Writer::new(Vec::new());
        writer.write_all(MAGIC)?;
        for entry in self.entries.iter().chain([&Entry::default()]) {
            let [name, headers, payload] = [&entry.name, &entry.headers, &entry.payload];
            let mut head = Vec::new();
            for number in [
                name.len() as u64,
                entry.time,
                entry.seq,
                headers.len() as u64,
                payload.len() as u64,
            ] {
                put_number(&mut head, number);
            }
            [&head, name, headers, payload]
                .iter()
                .try_for_each(|part| writer.write_all(part))?;
        }
        writer.flush()?;
        Ok(std::mem::take(writer.get_mut()))
    }

    /// Makes one change, and describes it.
    pub(crate) fn alter(&mut self, values: &mut Values) -> String {
        let first_message = self.entries.iter().take_while(|entry| entry.seq == 0).count();
        let messages = self.entries.len() - first_message;
        match values.below(20) {
            0..=1 => {
                let mut patch = json!({});
                values.set_any(&mut patch, "StreamConfig", true);
                merge(&mut self.request["config"], &patch);
                format!("the configuration has {}", abridge(&encode(&patch)))
            }
            2..=4 => self.alter_state(|state| values.set_any(state, "StreamState", true)),
            5..=7 => self.renumber(first_message, values.unsigned()),
            8 => self.inflate(values),
            9 => {
                let (from, to) = (values.below(self.entries.len()), values.below(self.entries.len()));
                self.entries[to] = self.entries[from].clone();
                format!("entry {to} is a copy of entry {from}")
            }
            10..=15 if first_message > 1 => {
                let index = 1 + values.below(first_message - 1);
                alter_consumer(&mut self.entries[index], values)
            }
            _ if messages > 0 => {
                let index = first_message + values.below(messages);
                let index = values.pick(&[index, self.entries.len() - 1]);
                alter_message(&mut self.entries[index], values)
            }
            _ => "nothing is changed".to_owned(),
        }
    }

    /// Changes the state in the request and in the archive alike.
    fn alter_state(&mut self, change: impl FnOnce(&mut Value)) -> String {
        let state = &mut self.request["state"];
        change(state);
        self.entries[0].payload = to_bytes(&encode(state));
        format!("the state is {}", abridge(&encode(state)))
    }

    /// Gives the messages consecutive sequences up to `last`.
    fn renumber(&mut self, first_message: usize, last: u64) -> String {
        let mut first = last;
        for (back, entry) in (0..).zip(self.entries[first_message..].iter_mut().rev()) {
            first = last.saturating_sub(back);
            entry.seq = first;
        }
        self.alter_state(|state| {
            state["first_seq"] = json!(first);
            state["last_seq"] = json!(last);
        });
        format!("the messages have the sequences {first} to {last}")
    }

    /// Adds messages that compress well, beyond the account's limit or `max_payload`.
    fn inflate(&mut self, values: &mut Values) -> String {
        let (count, bytes) = values.pick(&[(60, 1_000_000), (60, 1_000_000), (1, 3_000_000), (5000, 0)]);
        let mut last = self.request["state"]["last_seq"].as_u64().unwrap_or_default();
        let time = self.entries[0].time;
        for _ in 0..count {
            last = last.saturating_add(1);
            self.entries.push(Entry {
                name: values.subject().into(),
                time,
                seq: last,
                headers: Vec::new(),
                payload: vec![b' '; bytes],
            });
        }
        self.alter_state(|state| {
            state["last_seq"] = json!(last);
            state["messages"] = json!(
                state["messages"]
                    .as_u64()
                    .unwrap_or_default()
                    .saturating_add(count)
            );
        });
        format!("{count} messages of {bytes} bytes are added")
    }
}

fn alter_message(entry: &mut Entry, values: &mut Values) -> String {
    let seq = entry.seq;
    let change = match values.below(6) {
        0 => {
            entry.seq = values.unsigned();
            format!("the sequence {}", entry.seq)
        }
        1 | 2 => {
            let time = values.signed();
            entry.time = (time << 1 ^ time >> 63).cast_unsigned();
            format!("the time {time}")
        }
        3 => {
            let subject = values.odd_text(&String::from_utf8_lossy(&entry.name));
            entry.name = to_bytes(&subject);
            format!("the subject {subject}")
        }
        _ => {
            let headers = if values.chance(20) {
                values.odd_block()
            } else {
                block(&values.headers())
            };
            entry.headers = to_bytes(&headers);
            format!("the headers {headers}")
        }
    };
    format!("message {seq} has {}", abridge(&change))
}

fn alter_consumer(entry: &mut Entry, values: &mut Values) -> String {
    let name = abridge(&String::from_utf8_lossy(&entry.name));
    let mut consumer = match serde_json::from_slice(&entry.payload) {
        Ok(Value::Object(consumer)) if values.chance(90) => consumer,
        _ => {
            let renamed = format!("consumers/{}", values.odd_text("c"));
            entry.name = to_bytes(&renamed);
            return format!("{name} is called {}", abridge(&renamed));
        }
    };
    let parts = consumer.len();
    let Some((key, part)) = consumer.iter_mut().nth(values.below(parts)) else {
        return "nothing is changed".to_owned();
    };
    if key == "config" {
        values.set_any(part, "ConsumerConfig", true);
    } else {
        alter_json(part, values);
    }
    let change = format!("{name} has the {key} {}", abridge(&encode(part)));
    entry.payload = to_bytes(&encode(&consumer.into()));
    change
}

/// Changes one number, key or piece of binary state below `value`.
fn alter_json(value: &mut Value, values: &mut Values) {
    match value {
        Value::Object(fields) if !fields.is_empty() => {
            let key = fields
                .keys()
                .nth(values.below(fields.len()))
                .cloned()
                .unwrap_or_default();
            if key.parse::<u64>().is_ok() && values.chance(40) {
                let moved = fields.shift_remove(&key).unwrap_or_default();
                fields.insert(values.unsigned().to_string(), moved);
            } else if key == "ack_floor" && values.chance(20) {
                fields.insert(
                    "redelivered".to_owned(),
                    json!({values.with_number(&["1", "2", "#"]): values.unsigned()}),
                );
            } else {
                alter_json(&mut fields[&key], values);
            }
        }
        Value::Number(_) if values.chance(30) => *value = json!(values.signed()),
        Value::Number(_) => *value = json!(values.unsigned()),
        Value::String(text) => {
            let mut bytes = BASE64.decode(text.as_bytes()).unwrap_or_default();
            let (at, mut number) = (values.below(bytes.len()), Vec::new());
            put_number(&mut number, values.unsigned());
            bytes.splice(at..bytes.len().min(at + 1), number);
            *text = BASE64.encode(&bytes);
        }
        _ => *value = values.misfit(),
    }
}
