//! The `natterjack` command: reads the command line, runs one command, says what went wrong. Writes results to standard output
//! and everything else to standard error; holds no command itself.
#![forbid(unsafe_code)]

mod account;
mod args;
mod ask;
mod audit;
mod auth;
mod backups;
mod balance;
mod bench;
mod certificates;
mod connect;
mod consumer;
mod context;
mod contexts;
mod counter;
mod dev;
mod doctor;
mod edit;
mod error_codes;
mod events;
mod expression;
mod fields;
mod graph;
mod ids;
mod jwt;
mod kv;
mod latency;
mod manual;
mod moving;
mod object;
mod payload;
mod publish;
mod pull;
mod request;
mod run;
mod schema;
mod server;
mod service;
mod session;
mod step_down;
mod stream;
mod subscribe;
mod template;
mod top;
mod trace;
mod traffic;
mod tree;
mod values;
mod view;

use std::io::ErrorKind;
use std::process::ExitCode;

use args::Args;
use session::Session;
use view::output::{aside, paint};

fn main() -> ExitCode {
    let args = match Args::read(std::env::args_os().skip(1).collect()) {
        Ok(args) => args,
        Err(usage) => {
            // Help and version come this way, too; if nobody can read them there is nothing to do.
            drop(usage.print());
            return if usage.use_stderr() {
                ExitCode::FAILURE
            } else {
                ExitCode::SUCCESS
            };
        }
    };
    match serve(args) {
        Ok(code) => code,
        // The program that reads the results, such as `head`, has enough.
        Err(error) if is_closed(&error) => ExitCode::SUCCESS,
        Err(error) => {
            aside(format_args!("{}: {error:#}\n", paint("natterjack", "red")));
            ExitCode::FAILURE
        }
    }
}

fn is_closed(error: &anyhow::Error) -> bool {
    let io = |cause: &(dyn std::error::Error + 'static)| {
        cause.downcast_ref::<std::io::Error>().map(std::io::Error::kind)
    };
    error
        .chain()
        .filter_map(io)
        .any(|kind| kind == ErrorKind::BrokenPipe)
}

fn serve(args: Args) -> anyhow::Result<ExitCode> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let session = Session::new(args)?;
    let done = runtime.block_on(async {
        let done = Box::pin(run::command(&session)).await;
        if done.is_ok() {
            session.close().await;
        }
        done
    });
    // Results from before a failure are still worth seeing.
    session.out.flush()?;
    done
}
