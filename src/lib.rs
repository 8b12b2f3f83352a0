//! mutirão: masters that each own a farm of workers and lend workers to a neighbour whose queue overflows. They talk
//! in lines of JSON that anyone can type into netcat.
//!
//! This is the library behind the command line. A program can run a master or a worker itself, offer services, and give
//! jobs to any master:
//!
//! ```
//! use mutirao::{Client, Failure, Master, Worker, json};
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let master = Master::new().port(0).start()?;
//! let worker = Worker::new()
//!     .master(master.address())
//!     .ephemeral()
//!     .method("text.reverse", |params, _| {
//!         let text = params.as_str().ok_or_else(|| Failure::refused("expected a text"))?;
//!         Ok(json!(text.chars().rev().collect::<String>()))
//!     })
//!     .start()?;
//!
//! let mut client = Client::new(master.address())?;
//! let job = client.submit("text.reverse", json!("abc"))?;
//! assert_eq!(client.wait(&job)?, "cba");
//! # worker.stop();
//! # worker.join()?;
//! # Ok(())
//! # }
//! ```
//!
//! [`Master`] and [`Worker`] build nodes, with the defaults of the command line. [`Client`] also calls services,
//! follows what jobs print, reads events and takes locks. [`Member`] joins a cluster only to know its nodes and share
//! values. `docs/library.md` has an example of each.
//!
//! The feature `cli` is the command line with its dependencies. It is on by default; programs that only use the library
//! turn it off.

#![warn(missing_docs)]

// This package is the facade and the command line. All other code is in `crates/`: `docs/contributing/architecture.md`
// has the map.
//
// The facade names each public item, and nothing else belongs to the library. Programs of version 0.1 use the modules
// below, as tests, benchmarks and fuzz targets do, so they stay public. The documentation shows them with
// `--cfg internals`.

#[cfg(feature = "cli")]
#[cfg_attr(not(internals), doc(hidden))]
pub mod cli;
#[cfg_attr(not(internals), doc(hidden))]
pub mod core;
pub mod errors;
#[cfg_attr(not(internals), doc(hidden))]
pub mod http;
#[cfg_attr(not(internals), doc(hidden))]
pub mod net;
#[cfg_attr(not(internals), doc(hidden))]
pub mod service;
pub mod settings;
#[cfg(feature = "cli")]
#[cfg_attr(not(internals), doc(hidden))]
pub mod sim;
#[cfg_attr(not(internals), doc(hidden))]
pub mod store;
#[cfg_attr(not(internals), doc(hidden))]
pub mod time;
#[cfg_attr(not(internals), doc(hidden))]
pub mod wire;

#[doc(inline)]
pub use mutirao_auth::{Claims, Secret, TokenRequest, TokenRole, inspect};
#[doc(inline)]
pub use mutirao_builders::{Master, Member, Setup, StartError, Worker};
#[doc(inline)]
pub use mutirao_client::batches::UpdateReport;
#[doc(inline)]
pub use mutirao_client::{Changes, Client, Error, Events, Lock, Upload};
#[doc(inline)]
pub use mutirao_runtime::{Running, Stop};
#[doc(inline)]
pub use mutirao_service::{Context, Failure, JobFiles, Service};
#[doc(inline)]
pub use mutirao_store::SealKey;
#[doc(inline)]
pub use mutirao_transport::Certificates;
#[doc(inline)]
pub use mutirao_wire::shared::{Change, Entry, Version};
#[doc(inline)]
pub use mutirao_wire::{
    Address, After, Event, EventKind, JobId, JobOptions, JobOutput, JobStatus, JobView, JobsQuery, Json, Needs,
    NodeEntry, RetryOptions, ServerId, ServiceName, ServiceOffer, Stream, Submit, Token,
};
#[doc(no_inline)]
pub use serde_json::{Value, json};

/// The examples of the page are tests.
#[cfg(doctest)]
#[doc = include_str!("../docs/library.md")]
struct LibraryPage;
