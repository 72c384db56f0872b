//! Core NATS benchmarks: publish, subscribe, request and reply.

use std::time::Instant;

use anyhow::{Context as _, bail};

use super::Worker;
use crate::session::take_server_error;

impl Worker<'_> {
    pub(super) async fn publish(&mut self) -> anyhow::Result<()> {
        let (bench, client) = (self.bench, self.client.clone());
        let base = bench.session.args.require("subject")?;
        let mut events = client.events();
        self.start_clock();
        while self.should_continue(self.stats.messages).await {
            let subject = self.subject(base, self.stats.messages);
            let started = Instant::now();
            if bench.headers.is_empty() {
                client.publish(&subject, &bench.payload).await?;
            } else {
                client
                    .publish_with_headers(&subject, &bench.headers, &bench.payload)
                    .await?;
            }
            self.stats.record(started.elapsed());
            self.stats.messages += 1;
            self.add_progress(1);
        }
        client.flush().await?;
        self.stats.end();
        match take_server_error(&mut events) {
            Some(error) => bail!("the server rejected messages: {error}"),
            None => Ok(()),
        }
    }

    pub(super) async fn subscribe(&mut self) -> anyhow::Result<()> {
        let args = &self.bench.session.args;
        let subject = args.require("subject")?;
        let subject = if args.is_on("multisubject") {
            format!("{subject}.>")
        } else {
            subject.to_owned()
        };
        let mut messages = self.client.subscribe(&subject).await?;
        self.client.flush().await?;
        // Each subscriber gets all messages.
        while self.stats.messages < self.bench.messages {
            messages.next().await.context("the connection was lost")?;
            // The clock starts with the first message.
            self.start_clock();
            self.stats.messages += 1;
            self.add_progress(1);
        }
        self.stats.end();
        Ok(())
    }

    pub(super) async fn request(&mut self) -> anyhow::Result<()> {
        let (bench, client) = (self.bench, self.client.clone());
        let subject = bench.session.args.require("subject")?;
        self.start_clock();
        while self.should_continue(self.stats.messages).await {
            let started = Instant::now();
            client
                .request_with_headers(subject, &bench.headers, &bench.payload)
                .await?;
            self.stats.record(started.elapsed());
            self.stats.messages += 1;
            self.add_progress(1);
        }
        self.stats.end();
        Ok(())
    }

    /// Replies to requests until interrupted.
    pub(super) async fn serve(&self) -> anyhow::Result<()> {
        let subject = self.bench.session.args.require("subject")?;
        let mut requests = self.client.queue_subscribe(subject, "natterjack-bench").await?;
        while let Some(request) = requests.next().await {
            if let Some(reply) = request.reply() {
                self.client.publish(&reply, &self.bench.payload).await?;
            }
        }
        bail!("client {} lost its connection", self.index + 1)
    }
}
