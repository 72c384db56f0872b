//! Full disks, I/O errors and power cuts.

mod faults;
mod full;
mod full_replica;
mod full_restart;
mod mappings;
mod passing;
mod power;
mod probe;
mod write_through;
mod writeback;
