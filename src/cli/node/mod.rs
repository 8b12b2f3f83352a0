//! Runs a master or a worker: its options, its start, and what it writes to the console.

pub(super) mod console;
pub(super) mod detail;
mod guest_limits;
mod heartbeat_port;
mod lending_policy;
pub(super) mod lifetime;
mod neighbours;
pub(super) mod option_source;
pub(super) mod options;
mod remote_peers;
pub(super) mod repeats;
pub(super) mod run;
pub(super) mod run_args;
pub(super) mod screen;
pub(super) mod shared_options;
pub(super) mod test_event;
pub(super) mod view;
pub(super) mod worker;
