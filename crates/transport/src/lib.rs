//! Byte transport between two machines. Clients, nodes and the proxy share this crate, so it depends on neither the
//! core nor the store.
//!
//! ```text
//!   stream       non-blocking connections, plain or wrapped in a layer
//!   tls          the TLS layer: certificate loading, verification and renewal
//!   blocking     blocking connections and an HTTP client, for threads and programs
//!   account      whether the other end of a connection belongs to this account
//!   exposure     keeps tokens off unencrypted connections to other machines
//!   routes       the current addresses of a lab's masters
//!   token_file   reloads a token file;  expiry: warns before tokens and certificates expire
//! ```

pub mod account;
pub mod blocking;
pub mod expiry;
pub mod exposure;
pub mod routes;
pub mod stream;
pub mod tls;
mod token_file;

pub use tls::{CertificateError, CertificateFiles, Certificates};
pub use token_file::TokenFile;
