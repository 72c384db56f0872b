//! `object`: object store commands. An object is stored as chunk messages plus one metadata message.

use std::fs::File;
use std::io::{IsTerminal, Read, Write};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE;
use natterjack_client::HeaderBlock;
use natterjack_jsapi::GoTime;
use natterjack_jsapi::headers::ROLLUP;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::files;
use crate::ids;
use crate::input::values::now;
use crate::jetstream::pull::{self, Pull, parse_metadata};
use crate::jetstream::stored;
use crate::kv::bucket::{self, Kind};
use crate::permissions::Violation;
use crate::preview;
use crate::session::{Session, parse_response, take_server_error};
use crate::view::progress::{Progress, Unit};
use crate::view::{Cell, Sheet, Table, human, outln};

const DEFAULT_CHUNK_BYTES: i64 = 128 * 1024;
const BATCH: u64 = 64;
/// The most links that are followed to an object.
const LINKS_MAX: usize = 16;

/// Runs the command `path`.
pub(crate) async fn run(session: &Session, path: &str) -> anyhow::Result<()> {
    let args = &session.args;
    match path {
        "object add" => return bucket::add(session, Kind::ObjectStore).await,
        "object edit" => return bucket::edit(session, Kind::ObjectStore).await,
        "object ls" | "object info" if !args.given("bucket") => {
            return bucket::list(session, Kind::ObjectStore).await;
        }
        _ => {}
    }
    let name = args.require("bucket")?;
    let store = Store::new(session, name)?;
    let result = match path {
        "object put" => store.put().await,
        "object get" => store.get().await,
        "object ls" => store.list().await,
        "object info" => match args.non_empty("file") {
            Some(file) => store.print(&store.meta(file).await?),
            None => bucket::print(
                session,
                &bucket::info(session, Kind::ObjectStore, name).await?,
                Kind::ObjectStore,
            ),
        },
        // An empty name, as from an unset shell variable, must not delete the store.
        "object del" if args.given("file") => store.remove(args.require("file")?).await,
        "object del" => bucket::delete(session, Kind::ObjectStore, name).await,
        "object seal" => store.seal().await,
        "object watch" => store.watch().await,
        _ => bail!("{path} is not implemented"),
    };
    result.map_err(|error| bucket::name_if_missing(error, name))
}

/// The bucket and the name that a link points to. A link to a bucket has no name.
fn link_of(meta: &Value) -> Option<(&str, &str)> {
    let link = &meta["options"]["link"];
    Some((
        link["bucket"].as_str()?,
        link["name"].as_str().unwrap_or_default(),
    ))
}

/// What replacing or deleting an object does.
fn describe_loss(meta: &Value) -> String {
    match link_of(meta) {
        Some(_) => "deletes a link, but not its target".to_owned(),
        None => format!(
            "deletes an object of {}",
            human::bytes(meta["size"].as_u64().unwrap_or(0))
        ),
    }
}

/// An object store that a command works on.
#[derive(Debug)]
struct Store<'a> {
    session: &'a Session,
    name: String,
    stream: String,
}

impl<'a> Store<'a> {
    fn new(session: &'a Session, name: &str) -> anyhow::Result<Self> {
        Ok(Self {
            session,
            name: name.to_owned(),
            stream: Kind::ObjectStore.stream(name)?,
        })
    }

    /// The store and the metadata of the object that `file` is, or links to.
    async fn resolve(&self, file: &str) -> anyhow::Result<(Self, Value)> {
        let mut store = Self::new(self.session, &self.name)?;
        let mut meta = store.meta(file).await?;
        let mut path = vec![format!("{} > {file}", self.name)];
        while let Some((bucket, name)) = link_of(&meta) {
            let chain = path.join(", which links to ");
            if name.is_empty() {
                bail!("{chain} is a link to the whole bucket {bucket:?}; `object ls` lists its objects");
            }
            let target = format!("{bucket} > {name}");
            if path.contains(&target) || path.len() > LINKS_MAX {
                bail!("the links form a loop or too long a chain: {chain}, which links to {target}");
            }
            store = Self::new(self.session, bucket)?;
            meta = store
                .meta(name)
                .await
                .with_context(|| format!("cannot follow the link {chain}"))?;
            path.push(target);
        }
        Ok((store, meta))
    }

    fn meta_subject(&self, file: &str) -> String {
        format!("$O.{}.M.{}", self.name, URL_SAFE.encode(file))
    }

    /// The metadata of object `file`. Fails if it is missing or deleted.
    async fn meta(&self, file: &str) -> anyhow::Result<Value> {
        match self.find(file).await? {
            Some(meta) if meta["deleted"] != true => Ok(meta),
            _ => bail!("object {file:?} was not found in {}", self.name),
        }
    }

    async fn find(&self, file: &str) -> anyhow::Result<Option<Value>> {
        let request = json!({"last_by_subj": self.meta_subject(file)});
        let message = stored::get(self.session, &self.stream, &request).await;
        let Some(message) = message.map_err(|error| bucket::name_if_missing(error, &self.name))? else {
            return Ok(None);
        };
        let meta = serde_json::from_slice(&message.payload)
            .ok()
            .filter(Value::is_object);
        let mut meta = meta.context("the object's metadata is corrupt")?;
        // The server's timestamp is the authoritative modification time.
        meta["mtime"] = message.time.to_string().into();
        Ok(Some(meta))
    }

    fn print(&self, meta: &Value) -> anyhow::Result<()> {
        if self.session.out.json {
            return self.session.out.json(meta);
        }
        let text = |name: &str| meta[name].as_str().unwrap_or_default();
        let mut sheet = Sheet::new(format!("Object information for {} > {}", self.name, text("name")));
        sheet.text("Description", text("description"));
        if let Some((bucket, name)) = link_of(meta) {
            sheet.row(
                "Link To",
                if name.is_empty() {
                    bucket.to_owned()
                } else {
                    format!("{bucket} > {name}")
                },
            );
        }
        sheet.row("Size", Cell::bytes(meta["size"].as_u64().unwrap_or(0)));
        sheet.row(
            "Modification Time",
            Cell::time(GoTime::parse(text("mtime")).unwrap_or_default()),
        );
        sheet.row("Chunks", meta["chunks"].as_u64().unwrap_or(0));
        let digest = text("digest")
            .split_once('=')
            .and_then(|(kind, digest)| Some((kind, URL_SAFE.decode(digest).ok()?)));
        if let Some((kind, digest)) = digest {
            let hex: String = digest.iter().map(|byte| format!("{byte:02x}")).collect();
            sheet.row("Digest", format!("{kind} {hex}"));
        }
        let headers = meta["headers"].as_object().into_iter().flatten();
        for (index, (name, values)) in headers.enumerate() {
            let values: Vec<&str> = values
                .as_array()
                .into_iter()
                .flatten()
                .filter_map(Value::as_str)
                .collect();
            sheet.row(
                if index == 0 { "Headers" } else { "" },
                format!("{name}: {}", values.join(", ")),
            );
        }
        self.session.out.sheet(&sheet)
    }

    async fn put(&self) -> anyhow::Result<()> {
        let args = &self.session.args;
        let path = args.non_empty("file").filter(|path| *path != "-");
        let name = args.non_empty("name").or(path);
        let name = name.context("a name is missing: give a file, or --name for standard input")?;
        let old = self.find(name).await?.filter(|meta| meta["deleted"] != true);
        if let Some(old) = &old {
            let what = format!("replace object {name} of {}", self.name);
            preview::confirm(self.session, &what, describe_loss(old))?;
        }
        let (mut input, length): (Box<dyn Read>, u64) = match path {
            Some(path) => {
                let file = File::open(path).with_context(|| path.to_owned())?;
                let length = file.metadata()?.len();
                (Box::new(file), length)
            }
            None if std::io::stdin().is_terminal() => bail!("a file is missing"),
            None => (Box::new(std::io::stdin()), 0),
        };
        let id = ids::unique();
        let sent = self.put_chunks(&id, &mut input, length).await;
        if sent.is_err() {
            self.purge(&id).await;
        }
        let (size, chunks, digest) = sent?;
        let mut headers = serde_json::Map::new();
        for header in args.all("header") {
            let (name, value) = header
                .split_once(':')
                .with_context(|| format!("header {header:?} is not Name:Value"))?;
            headers
                .entry(name.trim())
                .or_insert_with(|| json!([]))
                .as_array_mut()
                .into_iter()
                .for_each(|values| {
                    values.push(value.trim().into());
                });
        }
        let mut meta = json!({
            "name": name, "options": {"max_chunk_size": args.size("chunk-size")?.unwrap_or(DEFAULT_CHUNK_BYTES)},
            "bucket": self.name, "nuid": id, "size": size, "mtime": "0001-01-01T00:00:00Z", "chunks": chunks,
            "digest": format!("SHA-256={}", URL_SAFE.encode(digest)),
        });
        if let Some(description) = args.non_empty("description") {
            meta["description"] = description.into();
        }
        if !headers.is_empty() {
            meta["headers"] = headers.into();
        }
        self.publish_meta(name, &meta).await?;
        if let Some(old) = old.as_ref().and_then(|meta| meta["nuid"].as_str()) {
            self.purge(old).await;
        }
        self.print(&self.meta(name).await?)
    }

    /// Stores the chunks of an object; returns size, number of chunks and digest.
    async fn put_chunks(
        &self,
        id: &str,
        input: &mut dyn Read,
        length: u64,
    ) -> anyhow::Result<(u64, u64, [u8; 32])> {
        let args = &self.session.args;
        let client = self.session.client().await?;
        let max = client.server_info().max_payload.max(1024);
        let chunk = args
            .size("chunk-size")?
            .unwrap_or(DEFAULT_CHUNK_BYTES)
            .clamp(1, max);
        let chunk = u64::try_from(chunk)?;
        let progress = Progress::new(args.is_on("progress"), length, Unit::Bytes);
        let subject = format!("$O.{}.C.{id}", self.name);
        let mut events = client.events();
        let (mut size, mut chunks, mut digest) = (0, 0, Sha256::new());
        loop {
            let mut data = Vec::new();
            input.take(chunk).read_to_end(&mut data)?;
            if data.is_empty() {
                break;
            }
            digest.update(&data);
            let reply = super::publish::request(self.session, &subject, &HeaderBlock::new(), &data).await;
            if reply.as_ref().is_err_and(|error| !error.is::<Violation>())
                && let Some(error) = take_server_error(&mut events)
            {
                bail!("the server rejected the object: {error}");
            }
            parse_response(reply?.payload())?;
            (size, chunks) = (size + data.len() as u64, chunks + 1);
            progress.add(data.len() as u64);
        }
        progress.finish();
        Ok((size, chunks, digest.finalize().into()))
    }

    async fn publish_meta(&self, name: &str, meta: &Value) -> anyhow::Result<()> {
        let headers = HeaderBlock::new().with(ROLLUP, "sub")?;
        let payload = serde_json::to_vec(meta)?;
        let reply =
            super::publish::request(self.session, &self.meta_subject(name), &headers, &payload).await?;
        parse_response(reply.payload()).map(drop)
    }

    /// Removes unused chunks. If that fails, they only waste space.
    async fn purge(&self, id: &str) {
        let request = json!({"filter": format!("$O.{}.C.{id}", self.name)});
        drop(
            self.session
                .api(&format!("STREAM.PURGE.{}", self.stream), &request)
                .await,
        );
    }

    async fn get(&self) -> anyhow::Result<()> {
        let args = &self.session.args;
        let file = args.require("file")?;
        let (store, meta) = self.resolve(file).await?;
        let target = args.non_empty("output").unwrap_or_else(|| {
            Path::new(file)
                .file_name()
                .and_then(|name| name.to_str())
                .unwrap_or(file)
        });
        if target == "-" {
            return store.read(&meta, &mut &self.session.out).await;
        }
        let path = Path::new(target);
        preview::confirm_overwrite(self.session, target)?;
        let started = Instant::now();
        // Download to a temporary file, so that a failed transfer leaves the old file intact.
        let mut new = files::temporary_beside(path)?;
        store.read(&meta, &mut new).await?;
        new.persist(path).with_context(|| target.to_owned())?;
        if self.session.out.json {
            return self.session.out.json(&meta);
        }
        let size = human::bytes(meta["size"].as_u64().unwrap_or(0));
        Ok(outln!(
            self.session,
            "Wrote: {size} to {target} in {}ms",
            started.elapsed().as_millis()
        )?)
    }

    /// Writes an object's contents to `out` and verifies their digest.
    async fn read(&self, meta: &Value, out: &mut dyn Write) -> anyhow::Result<()> {
        let size = meta["size"].as_u64().unwrap_or(0);
        let mut digest = Sha256::new();
        if size > 0 {
            let id = meta["nuid"].as_str().unwrap_or_default();
            let config =
                json!({"deliver_policy": "all", "filter_subject": format!("$O.{}.C.{id}", self.name)});
            let (consumer, mut pending) = pull::create_ephemeral(self.session, &self.stream, config).await?;
            let mut pull = Pull::new(self.session, &self.stream, &consumer).await?;
            let progress = Progress::new(self.session.args.is_on("progress"), size, Unit::Bytes);
            while pending > 0 {
                pull.request(BATCH, None).await?;
                let before = pending;
                while let Some(message) = pull.next().await? {
                    digest.update(message.payload());
                    out.write_all(message.payload())?;
                    progress.add(message.payload().len() as u64);
                    pending = parse_metadata(&message).map_or(0, |metadata| metadata.pending);
                }
                if pending == before {
                    bail!("the object is not complete");
                }
            }
            pull::delete_ephemeral(self.session, &self.stream, &consumer).await;
        }
        out.flush()?;
        let digest = format!("SHA-256={}", URL_SAFE.encode(digest.finalize()));
        if meta["digest"].as_str().is_some_and(|expected| expected != digest) {
            bail!("the object is corrupt: its digest does not match");
        }
        Ok(())
    }

    /// Metadata and timestamps of all objects that are not deleted.
    async fn all(&self) -> anyhow::Result<Vec<(Value, GoTime)>> {
        let subject = format!("$O.{}.M.>", self.name);
        let config = json!({"deliver_policy": "last_per_subject", "filter_subject": subject});
        let (consumer, mut pending) = pull::create_ephemeral(self.session, &self.stream, config).await?;
        let mut pull = Pull::new(self.session, &self.stream, &consumer).await?;
        let mut all = Vec::new();
        while pending > 0 {
            pull.request(BATCH, None).await?;
            let before = pending;
            while let Some(message) = pull.next().await? {
                let metadata = parse_metadata(&message).unwrap_or_default();
                pending = metadata.pending;
                all.push((serde_json::from_slice(message.payload())?, metadata.time));
            }
            if pending == before {
                break;
            }
        }
        pull::delete_ephemeral(self.session, &self.stream, &consumer).await;
        all.retain(|(meta, _): &(Value, GoTime)| meta["deleted"] != true);
        Ok(all)
    }

    async fn list(&self) -> anyhow::Result<()> {
        bucket::info(self.session, Kind::ObjectStore, &self.name).await?;
        let all = self.all().await?;
        if self.session.args.is_on("names") {
            for (meta, _) in &all {
                self.session.out.item(meta["name"].as_str().unwrap_or_default())?;
            }
            return Ok(());
        }
        let mut table = Table::new("Bucket Contents", &["Name", "Size", "Time"]);
        for (meta, time) in &all {
            let size = Cell::bytes(meta["size"].as_u64().unwrap_or(0));
            table.row([
                Cell::from(meta["name"].as_str().unwrap_or_default()),
                size,
                Cell::time(*time),
            ]);
        }
        self.session.out.table(&table)
    }

    async fn remove(&self, file: &str) -> anyhow::Result<()> {
        let mut meta = self.meta(file).await?;
        let what = format!("delete object {file} of {}", self.name);
        preview::confirm(self.session, &what, describe_loss(&meta))?;
        for (key, value) in [
            ("deleted", json!(true)),
            ("size", json!(0)),
            ("chunks", json!(0)),
            ("digest", json!("")),
        ] {
            meta[key] = value;
        }
        self.publish_meta(file, &meta).await?;
        self.purge(meta["nuid"].as_str().unwrap_or_default()).await;
        outln!(self.session, "Removed {} > {file}", self.name)?;
        bucket::print(
            self.session,
            &bucket::info(self.session, Kind::ObjectStore, &self.name).await?,
            Kind::ObjectStore,
        )
    }

    async fn seal(&self) -> anyhow::Result<()> {
        let current = bucket::info(self.session, Kind::ObjectStore, &self.name).await?;
        let config = preview::confirm_seal(self.session, &format!("seal {}", self.name), &current).await?;
        let info = self
            .session
            .api(&format!("STREAM.UPDATE.{}", self.stream), &config)
            .await?;
        self.session
            .out
            .status(format_args!("{} has been sealed", self.name))?;
        bucket::print(self.session, &info, Kind::ObjectStore)
    }

    async fn watch(&self) -> anyhow::Result<()> {
        bucket::info(self.session, Kind::ObjectStore, &self.name).await?;
        let subject = format!("$O.{}.M.>", self.name);
        let config = json!({"deliver_policy": "last_per_subject", "filter_subject": subject});
        let (consumer, _) = pull::create_ephemeral(self.session, &self.stream, config).await?;
        let mut pull = Pull::new(self.session, &self.stream, &consumer).await?;
        loop {
            pull.request(BATCH, Some(Duration::from_secs(30))).await?;
            while let Some(message) = pull.next().await? {
                let meta: Value = serde_json::from_slice(message.payload())?;
                let time = human::time(parse_metadata(&message).map_or_else(now, |metadata| metadata.time));
                let file = meta["name"].as_str().unwrap_or_default();
                if meta["deleted"] == true {
                    outln!(self.session, "[{time}] DEL {} > {file}", self.name)?;
                } else {
                    let size = human::bytes(meta["size"].as_u64().unwrap_or(0));
                    outln!(
                        self.session,
                        "[{time}] PUT {} > {file}: {size} bytes in {}",
                        self.name,
                        human::plural(&meta["chunks"], "chunk")
                    )?;
                }
                self.session.out.flush()?;
            }
        }
    }
}
