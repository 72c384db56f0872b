//! What keeps other users away from the terminal and the files of whoever runs the command.

mod escaping;
mod files;
