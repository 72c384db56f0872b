//! Start, signals, configuration and use of the machine.

#[cfg(target_os = "linux")]
mod arguments;
mod bystanders;
mod configuration;
mod machine;
mod signals;
mod startup;
