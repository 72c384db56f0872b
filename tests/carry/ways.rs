//! The ways to carry a deployment over, as the manual describes them.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

use natterjack_tests::{Outcome, patient};
use serde_json::Value;

use crate::bucket::Bucket;
use crate::deployment::{Kind, Stream};
use crate::plan::{Dice, Fault, Plan, Way};
use crate::proxy;
use crate::site::{Site, Transcript};
use crate::traffic::Traffic;

#[derive(Debug)]
pub(crate) struct Move<'a> {
    pub(crate) plan: &'a Plan,
    pub(crate) transcript: &'a Transcript,
    pub(crate) traffic: &'a Traffic,
    pub(crate) bucket: &'a Bucket,
    pub(crate) folder: &'a Path,
    pub(crate) dice: Dice,
    pub(crate) old: Site,
    pub(crate) new: Site,
    /// How many more faults the proxy before the old side causes.
    pub(crate) proxy_faults: Arc<AtomicUsize>,
    /// The output of all commands.
    pub(crate) said: String,
    /// The last two lines of output of each command that has failed.
    pub(crate) failures: Vec<String>,
}

fn remove(folder: &Path) -> Outcome {
    match std::fs::remove_dir_all(folder) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(error.into()),
        _ => Ok(()),
    }
}

fn text(path: &Path) -> Outcome<&str> {
    Ok(path.to_str().ok_or("a path is not UTF-8")?)
}

impl Move<'_> {
    async fn old_url(&mut self) -> Outcome<String> {
        if self.plan.fault != Fault::ReadsFail {
            return Ok(self.old.urls());
        }
        let target = self.old.servers[0].address().to_owned();
        proxy::start(target, Arc::clone(&self.proxy_faults), self.dice.fork()).await
    }

    pub(crate) async fn migrate(&mut self, flags: &[&str]) -> Outcome {
        let (from, to) = (self.old_url().await?, self.new.urls());
        let arguments = [&["migrate", "--from", &from, "--to", &to], flags].concat();
        self.run(&arguments, || Ok(())).await
    }

    /// Cuts over, undoes that, and clears the new side for the next attempt.
    pub(crate) async fn roll_back(&mut self) -> Outcome {
        self.migrate(&["--cutover", "--force", "--max-pause", "1m"])
            .await?;
        self.old.await_ready().await?;
        self.new.await_ready().await?;
        self.migrate(&["--rollback"]).await?;
        self.old.await_ready().await?;
        self.new.await_ready().await?;
        let names = self.new.api.insist("STREAM.NAMES", &Value::Null).await?;
        for name in names["streams"].as_array().into_iter().flatten() {
            patient::delete(&self.new.api.0, name.as_str().ok_or("a name is no text")?).await?;
        }
        Ok(())
    }

    /// Returns how many messages of the traffic the new side must have.
    pub(crate) async fn carry(&mut self, streams: &[Stream]) -> Outcome<u64> {
        let at_start = self.traffic.acknowledged.get();
        match self.plan.way {
            Way::Backup => self.back_up_and_restore().await?,
            Way::Tier => self.save_and_restore(streams).await?,
            Way::Migrate => {
                let verifies =
                    self.dice.chance(25) && self.plan.new.program == crate::plan::Program::Natterjack;
                let flags = ["--cutover", "--force", "--max-pause", "1m", "--verify"];
                self.migrate(&flags[..4 + usize::from(verifies)]).await?;
            }
            Way::Import => self.convert("import").await?,
            Way::Export => self.convert("export").await?,
        }
        let is_earlier = matches!(self.plan.way, Way::Backup | Way::Tier);
        Ok(if is_earlier {
            at_start
        } else {
            self.traffic.acknowledged.get()
        })
    }

    async fn back_up_and_restore(&mut self) -> Outcome {
        let (backup, from, to) = (self.folder.join("backup"), self.old_url().await?, self.new.urls());
        let arguments = ["-s", &from, "backup", "account", text(&backup)?, "--force"];
        self.run(&arguments, || remove(&backup)).await?;
        self.run(
            &["-s", &to, "backup", "restore", "account", text(&backup)?],
            || Ok(()),
        )
        .await
    }

    async fn save_and_restore(&mut self, streams: &[Stream]) -> Outcome {
        let (from, to) = (self.old.urls(), self.new.urls());
        // A replicated stream goes on while its other servers stop.
        if self.plan.old.count == 1 && self.dice.chance(30) {
            self.old.stop().await?;
        } else {
            self.run(&["-s", &from, "tier", "save", "cold"], || Ok(()))
                .await?;
            for server in &mut self.old.servers {
                server.kill().await?;
            }
        }
        // An application is faster than the operator.
        let stream = &streams[self.dice.below(streams.len())];
        if stream.kind != Kind::Copy && stream.config["sealed"] != true && self.dice.chance(30) {
            let mut config = stream.config.clone();
            config["num_replicas"] = 1.into();
            self.transcript
                .add(format_args!("an application declares {}", stream.name));
            self.new
                .api
                .insist(&format!("STREAM.CREATE.{}", stream.name), &config)
                .await?;
        }
        self.run(&["-s", &to, "tier", "restore", "cold", "--take-over"], || Ok(()))
            .await
    }

    /// Converts the files of the stopped old side into the first store of the new one.
    async fn convert(&mut self, command: &str) -> Outcome {
        self.old.stop().await?;
        self.new.stop().await?;
        let (from, to) = (self.old.stores(), self.new.stores());
        to.iter().try_for_each(|store| remove(store))?;
        let mut arguments = vec![command, "--to", text(&to[0])?];
        for store in &from {
            arguments.push(text(store)?);
        }
        // Nothing can tell whether a command that was killed had finished, so the operator begins again.
        self.run(&arguments, || remove(&to[0])).await?;
        self.new.resume().await
    }
}
