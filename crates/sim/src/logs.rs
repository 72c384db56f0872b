//! Adds the log lines of the production code to the trace of a run.

use std::fmt;
use std::sync::Arc;

use tracing::field::Field;
use tracing::subscriber::DefaultGuard;
use tracing::{Event, Metadata, Subscriber};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt as _};

use crate::checks::Checks;

struct ToTrace(Arc<Checks>);

impl<S: Subscriber> Layer<S> for ToTrace {
    fn enabled(&self, metadata: &Metadata<'_>, _: Context<'_, S>) -> bool {
        metadata.target().starts_with("natterjack")
    }

    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        event.record(&mut |_: &Field, text: &dyn fmt::Debug| self.0.trace(format_args!("log: {text:?}")));
    }
}

/// Captures the lines of this thread until the guard is dropped.
pub(crate) fn capture(checks: &Arc<Checks>) -> DefaultGuard {
    tracing::subscriber::set_default(tracing_subscriber::registry().with(ToTrace(Arc::clone(checks))))
}
