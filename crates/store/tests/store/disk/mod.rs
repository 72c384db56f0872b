//! Full disks, I/O errors and power cuts.

mod faults;
mod full;
mod mappings;
mod passing;
mod power;
mod probe;
mod write_through;
mod writeback;
