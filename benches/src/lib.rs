//! Workspace benches of Natterjack: the load generator behind `cargo xtask bench`. Measures servers; the cases
//! `client/…` compare clients.

mod appends;
mod cases;
mod meter;
mod program;
mod report;
mod server;
mod wire;

pub use appends::{AppendBuffer, AppendFile};
pub use cases::scale::{Run, SCENARIOS, Scenario};
pub use cases::{Case, Load, all_cases};
pub use meter::{Meter, Sample};
pub use program::{Program, SyncDelay};
pub use report::{Row, figure_lines, json, table};
pub use server::Server;
