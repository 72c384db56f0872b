//! Start, signals, configuration and use of the machine.

mod bystanders;
mod configuration;
mod machine;
mod signals;
mod startup;
