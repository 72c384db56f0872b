//! Servers that have streams together: three processes, clients that know one of them, and servers that go and come back.

mod consumers;
mod faults;
mod network;
mod recovery;
mod streams;
